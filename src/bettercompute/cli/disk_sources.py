"""Open a disk of the machine on which `instances import` runs. It is opened read-only, in its configured format.

An image can refer to any other file as its backing or data file, and QEMU would then read that file into the copy.
So each image of the backing chain (a *layer*) is inspected separately, and may refer only to allowed files.
`qemu-nbd` is given the whole chain explicitly, so that it follows no reference by itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import shlex
import stat
import subprocess
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import printable
from bettercompute.transport.disks.devices import Device, Extent
from bettercompute.transport.disks.qemu_nbd import extract_error_message, has_direct_io, serve_disk

__all__: list[str] = []

_FORMATS: Final = ("raw", "qcow2", "vmdk", "vdi", "vhdx", "vpc", "qed")
_FORMATS_WITH_BACKING: Final = ("qcow2", "vmdk", "qed")
_ON_THE_NETWORK: Final = re.compile(r"(rbd|iscsi|iser|nbd|gluster|nfs)(\+[a-z]+)?:")
_LAYERS_MAX: Final = 64
_INFO_TIMEOUT_S: Final = 60
_TEST_READ_BYTES: Final = 4096


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceDisk:
    """A disk that is to be imported."""

    name: str
    """The absolute path of a file or a device, or QEMU's name of a raw disk on the network, such as `rbd:POOL/NAME`."""
    format: str
    """As the VM's configuration states it."""
    other_files: Mapping[str, str] = field(default_factory=dict)
    """The format by path of each file that the image may refer to. An empty format means: as the image states it."""


async def size_of_source(source: SourceDisk) -> int:
    """Return the size that the guest sees. Refuses a disk that cannot be read."""
    try:
        async with open_source_disk(source) as device:
            if not device.size_bytes:
                raise refuse_unreadable_source(source, "it is empty")
            await asyncio.to_thread(device.read, [Extent(0, min(device.size_bytes, _TEST_READ_BYTES))])
            return device.size_bytes
    except OSError as error:
        raise refuse_unreadable_source(source, error.strerror or str(error)) from None


async def read_source(source: SourceDisk, *, bytes_max: int) -> bytes:
    """Return all of a small disk, of 32 MB at the most. Refuses one that is larger or cannot be read."""
    try:
        async with open_source_disk(source) as device:
            if not 0 < device.size_bytes <= bytes_max:
                sizes = f"{format_size(device.size_bytes)}, and from 1 byte to {format_size(bytes_max)} are expected"
                raise refuse_unreadable_source(source, f"it has {sizes}")
            return b"".join(await asyncio.to_thread(device.read, [Extent(0, device.size_bytes)]))
    except OSError as error:
        raise refuse_unreadable_source(source, error.strerror or str(error)) from None


@contextlib.asynccontextmanager
async def open_source_disk(source: SourceDisk, *, in_use: bool = True) -> AsyncIterator[Device]:
    """Yield the disk as a readable device. Raises `OSError`.

    `in_use` allows a running guest to have the disk open. Without it, QEMU refuses a qcow2 file that is being written.
    """
    async with serve_disk(
        "--read-only", *await asyncio.to_thread(_qemu_nbd_arguments, source, in_use=in_use)
    ) as device:
        yield device


def refuse_unreadable_source(
    source: SourceDisk, why: str, fix: str = "check its storage, and run this as root"
) -> Refused:
    """Return the error for a source disk that cannot be read."""
    return refuse(Reason.BAD_REQUEST, printable(f"the disk {source.name} cannot be read ({why})"), fix=fix)


def _qemu_nbd_arguments(source: SourceDisk, *, in_use: bool) -> tuple[str, ...]:
    if _ON_THE_NETWORK.match(source.name) and source.format == "raw":
        return "--format=raw", source.name
    if not source.name.startswith("/"):
        raise refuse_unreadable_source(
            source, "it is neither a path nor a raw disk on the network", "move it to other storage"
        )
    top = _layer(source, source.name, source.format, depth=1) | {"force-share": in_use}
    cache = "none" if has_direct_io(source.name) else "writeback"
    return f"--cache={cache}", f"json:{json.dumps(top)}"


def _layer(source: SourceDisk, path: str, stated_format: str, *, depth: int) -> dict[str, Any]:
    """Return QEMU's options for an image file, including those for its chain of backing files."""
    if stated_format not in _FORMATS:
        why = f"the format of {path} is {stated_format[:40] or 'not stated'}"
        raise refuse_unreadable_source(source, why, f"state one of {', '.join(_FORMATS)} in the VM's configuration")
    if depth > _LAYERS_MAX:
        raise refuse_unreadable_source(source, f"it has over {_LAYERS_MAX} backing files", "merge them")
    mode = os.stat(path).st_mode  # noqa: PTH116 - QEMU takes paths as strings
    if not (stat.S_ISREG(mode) or stat.S_ISBLK(mode)):
        raise refuse_unreadable_source(
            source, f"{path} is neither a file nor a block device", "correct the VM's configuration"
        )
    file = {"driver": "host_device" if stat.S_ISBLK(mode) else "file", "filename": path}
    layer: dict[str, Any] = {"driver": stated_format, "file": file}
    if stated_format not in _FORMATS_WITH_BACKING:
        return layer
    # An explicit null keeps QEMU from opening the backing file that the image names.
    layer["backing"] = None
    info = _image_info(source, layer)
    details = info.get("format-specific", {}).get("data", {})
    # An image can name other files in three ways: a qcow2 data file, the extents of a VMDK, and a backing file.
    if data_file := details.get("data-file"):
        data_path, _ = _require_allowed_file(source, data_file, named_in=path)
        layer["data-file"] = _layer(source, data_path, "raw", depth=depth)["file"]
    for extent in details.get("extents", ()):
        if extent["filename"] != path:
            _require_allowed_file(source, extent["filename"], named_in=path)
    if backing_file := info.get("backing-filename"):
        backing_path, configured_format = _require_allowed_file(source, backing_file, named_in=path)
        backing_format = configured_format or info.get("backing-filename-format", "")
        layer["backing"] = _layer(source, backing_path, backing_format, depth=depth + 1)
    return layer


def _require_allowed_file(source: SourceDisk, name: str, *, named_in: str) -> tuple[str, str]:
    """Return the path and format in `source.other_files` of a file that the image `named_in` refers to, or refuse."""
    named = os.path.realpath(os.path.join(os.path.dirname(named_in), name))  # noqa: PTH118, PTH120 - as above
    for path, stated_format in source.other_files.items():
        if os.path.realpath(path) == named:
            return path, stated_format
    option = f"--backing-file {shlex.quote(printable(named[:300]))}"
    fix = f"if you trust that file, give {option}, or make one image of both with `qemu-img convert`"
    raise refuse_unreadable_source(
        source, f"it names the file {name[:300]}, which is not in the VM's configuration", fix
    )


def _image_info(source: SourceDisk, layer: Mapping[str, Any]) -> dict[str, Any]:
    argv = ("qemu-img", "info", "--force-share", "--output=json", f"json:{json.dumps(layer)}")
    try:
        done = subprocess.run(argv, capture_output=True, check=False, timeout=_INFO_TIMEOUT_S)
    except FileNotFoundError:
        raise refuse_unreadable_source(source, "qemu-img is not installed", "install qemu-utils or qemu-img") from None
    except subprocess.TimeoutExpired:
        raise refuse_unreadable_source(source, f"qemu-img has not opened it within {_INFO_TIMEOUT_S} s") from None
    if done.returncode:
        raise refuse_unreadable_source(source, extract_error_message(done.stderr))
    info: dict[str, Any] = json.loads(done.stdout.decode(errors="replace"))
    return info
