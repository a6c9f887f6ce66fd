"""Upload an image's copy to backup storage, in parts, by URLs that the API signs. No message shows such a URL."""

from __future__ import annotations

import hashlib
import math
import os
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import IO, Any, Final, TypeVar

from bettercompute.api_access.http_client import HttpError
from bettercompute.api_access.patience import pauses
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances.image_download import build_download_error, client_and_path_for_url
from bettercompute.cli.instances.image_progress import progress
from bettercompute.cli.waiting import retry
from bettercompute.errors import Unavailable
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.vms.backups.store_faults import BODY_BYTES_MAX, fault_of

__all__: list[str] = []

# With their pauses, these retries outlast a restart of the storage or of the API, about 40 s.
_RETRIES_MAX: Final = 10
# The HTTP status for a part that an earlier attempt has stored, although that attempt's response was lost.
_ALREADY_STORED: Final = 412

_Answer = TypeVar("_Answer")


def check_storage(client: ApiClient, *, is_local_file: bool) -> None:
    """Refuse before a long download if no backup storage can take the copy.

    HTTP storage with a login does not count, because the API does not hand out its shared password.
    """
    if all(store["kind"] == "http" and store["login"] for store in client.pages("/v1/stores")):
        other_way = "serve the file, and give its --url" if is_local_file else "give --no-copy"
        raise refuse(
            Reason.INVALID_CONFIG,
            "no backup storage with signed URLs can keep a copy of the image: add one with `better-compute stores "
            f"add`, or {other_way}, so that hosts download it themselves",
        )


def upload(client: ApiClient, file: IO[bytes], *, name: str, sha256: str, again: bool) -> str:
    """Upload a file, and return the URL to register for it. `again` uploads it even if it is stored already."""
    size_bytes = file.seek(0, os.SEEK_END)
    session = client.post("/v1/image-uploads", {"sha256": sha256, "size_bytes": size_bytes, "again": again})
    if not session["complete"]:
        path = path_of("image-uploads", session["upload_id"])
        sent_digest = hashlib.sha256()
        file.seek(0)
        with progress(f"uploading {name}", size_bytes) as advance:
            for number in range(session["parts"]):
                part = file.read(session["part_bytes"])
                sent_digest.update(part)
                _with_retries(partial(_put, client, f"{path}/parts/{number}", part))
                advance(len(part))
        if sent_digest.hexdigest() != sha256:
            raise refuse(Reason.BAD_REQUEST, "the file has changed during its upload: stop what writes to it")
        _with_retries(lambda: client.post(f"{path}/complete", {}, retry_s=0))
    url: str = session["url"]
    return url


def _with_retries(request: Callable[[], _Answer]) -> _Answer:
    """Retry a step that needs the storage. Its API request must not retry too, or the attempts would multiply."""
    endless_backoff = pauses(until_s=math.inf, first_s=0.5, longest_s=15)
    return retry(request, islice(endless_backoff, _RETRIES_MAX), quiet=True)


def _put(client: ApiClient, path: str, part: bytes) -> None:
    """Upload one part. Each attempt gets a new URL, because they expire."""
    signed: dict[str, Any] = client.post(path, {"md5": hashlib.md5(part, usedforsecurity=False).hexdigest()}, retry_s=0)
    server, target = client_and_path_for_url(signed["url"])
    try:
        with server.stream("PUT", target, file=part, headers=signed["headers"]) as response:
            status, body = response.status, response.read(BODY_BYTES_MAX)
    except HttpError as error:
        raise build_download_error(error, signed["url"], server="the backup storage at ") from None
    finally:
        server.close()
    if not 200 <= status < 300 and status != _ALREADY_STORED:
        fault = fault_of("PUT", status, body)
        is_temporary = fault.passes  # only `Unavailable` is retried
        raise Unavailable(fault.message) if is_temporary else refuse(Reason.INVALID_CONFIG, fault.message)
