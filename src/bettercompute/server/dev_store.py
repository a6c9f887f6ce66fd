"""The backup store of the development stack: a folder that takes PUT, GET and DELETE on loopback.

It has no password. Its address has a random part instead, so that other users of the machine cannot write to it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import tempfile
from collections.abc import AsyncIterator
from http import HTTPStatus
from pathlib import Path
from typing import Any

from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import FileResponse, Response
from starlette.routing import Route

from bettercompute.errors import Refused
from bettercompute.object_storage import file_of
from bettercompute.pki import durable_files
from bettercompute.pki.durable_files import LocalFiles
from bettercompute.server.config import InstancesSection
from bettercompute.server.http import HttpServer, listen

__all__ = ["dev_store"]


@contextlib.asynccontextmanager
async def dev_store(folder: Path) -> AsyncIterator[InstancesSection]:
    """Serve `store` in the stack's folder until the block ends. It keeps its address if its port is still free."""
    files, address_file = folder / "store", folder / "store.json"
    shutil.rmtree(files / "uploads", ignore_errors=True)
    (files / "uploads").mkdir(parents=True)
    address: dict[str, Any] = (
        json.loads(address_file.read_bytes()) if address_file.exists() else {"port": 0, "path": os.urandom(16).hex()}
    )
    try:
        listener = listen("127.0.0.1", address["port"], purpose="store")
    except Refused:
        listener = listen("127.0.0.1", 0, purpose="store")
    address["port"] = listener.getsockname()[1]
    durable_files.replace_file(LocalFiles(), address_file, json.dumps(address).encode())

    async def serve(request: Request) -> Response:
        return await _answer(request, files)

    route = Route(f"/{address['path']}/{{name}}", serve, methods=["GET", "PUT", "DELETE"])
    server = HttpServer(Starlette(routes=[route]), listener=listener)
    try:
        yield InstancesSection(store_url=f"{server.url}/{address['path']}")
    finally:
        await server.stop()


async def _answer(request: Request, files: Path) -> Response:
    name = file_of(request.path_params["name"])  # empty unless it has the format of our own file names
    if name and request.method == "PUT":
        return Response(status_code=await _receive(request, files / name))
    if not name or not (files / name).exists():
        return Response(status_code=HTTPStatus.NOT_FOUND)
    if request.method == "DELETE":
        (files / name).unlink(missing_ok=True)
        return Response(status_code=HTTPStatus.NO_CONTENT)
    return FileResponse(files / name)


async def _receive(request: Request, target: Path) -> HTTPStatus:
    """Store a file, which appears only when it is whole."""
    try:
        with tempfile.TemporaryDirectory(dir=target.parent / "uploads") as place:
            partial = Path(place) / target.name
            with partial.open("wb") as upload:
                async for chunk in request.stream():
                    await asyncio.to_thread(upload.write, chunk)
            partial.replace(target)
    except ClientDisconnect:
        return HTTPStatus.BAD_REQUEST
    except OSError:
        return HTTPStatus.INSUFFICIENT_STORAGE
    return HTTPStatus.CREATED
