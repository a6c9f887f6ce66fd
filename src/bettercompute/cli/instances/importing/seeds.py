"""Read the files of a cloud-init drive, from its ISO image or from a folder."""

from __future__ import annotations

import asyncio
import io
import re
from pathlib import Path
from typing import Final

from bettercompute.cli.disk_sources import SourceDisk, read_source
from bettercompute.cli.instances.importing.source import refuse_source
from bettercompute.errors import Refused
from bettercompute.vms.guest import kept_seeds

__all__: list[str] = []

DRIVE_BYTES_MAX: Final = 16 << 20

_LABELS: Final = (b"cidata", b"config-2")
_VOLUME_DESCRIPTOR_AT: Final = 16 * 2048
_QCOW2: Final = b"QFI\xfb"
_READ_BYTES_MAX: Final = 1 << 20
_FILES_MAX: Final = 500
_READS_MAX: Final = 10_000
# OpenStack Nova repeats its metadata in a folder for each version, such as `openstack/2018-08-27/`.
_DATED: Final = re.compile(r"openstack/[0-9]{4}-[0-9]{2}-[0-9]{2}/")
_FIX: Final = "give another with --seed, or use --no-seed"


def from_image(image: bytes) -> dict[str, bytes] | None:
    """Return the files by their paths. None: it is no ISO image with a label that cloud-init looks for."""
    # ISO 9660's volume descriptor has its signature at byte 1, the label at 40, and the number of sectors at 80.
    descriptor = image[_VOLUME_DESCRIPTOR_AT : _VOLUME_DESCRIPTOR_AT + 84]
    if descriptor[1:6] != b"CD001" or descriptor[40:72].rstrip(b" \0").lower() not in _LABELS:
        return None
    # Refuse a truncated image, from which pycdlib would silently return truncated files.
    stated_bytes = int.from_bytes(descriptor[80:], "little") * 2048
    if len(image) < min(stated_bytes, DRIVE_BYTES_MAX):
        raise refuse_source("the cloud-init drive is damaged, because its end is missing", _FIX)
    try:
        files = _files_of(image)
    except Refused:
        raise
    except Exception:  # noqa: BLE001 - pycdlib raises errors of any kind for a damaged image
        raise refuse_source("the cloud-init drive is damaged", _FIX) from None
    return _trimmed_to_fit(files)


def from_path(path: Path) -> dict[str, bytes]:
    """Return the files of `--seed`, or refuse them. Raises `OSError`."""
    if not path.is_dir():
        image = _head(path, DRIVE_BYTES_MAX)
        if image.startswith(_QCOW2):  # as in Proxmox's directory storage; a backing file is refused
            disk = SourceDisk(name=str(path.absolute()), format="qcow2")
            image = asyncio.run(read_source(disk, bytes_max=DRIVE_BYTES_MAX))
        if (files := from_image(image)) is None:
            problem = f"--seed {path} is no ISO image with the label cidata or config-2"
            raise refuse_source(problem, "give one, raw or in qcow2, or a folder with its files")
        return files
    files = {}
    for file in path.rglob("*"):
        if file.is_symlink() or not (file.is_file() or file.is_dir()):
            raise refuse_source(f"--seed {path} has the link or device {file.name}", "put only plain files into it")
        if file.is_file():
            files[file.relative_to(path).as_posix()] = _head(file, kept_seeds.BYTES_MAX)
            _check_size(files)
    return _trimmed_to_fit(files)


def _trimmed_to_fit(files: dict[str, bytes]) -> dict[str, bytes]:
    """Return the files. If they are too large to store with the instance, leave out Nova's dated folders.

    A guest then reads the folder `latest`. `kept_seeds.pack` is called only to check the files, and raises `Refused`.
    """
    try:
        kept_seeds.pack(files)
    except Refused:
        files = {path: data for path, data in files.items() if not _DATED.match(path)}
        kept_seeds.pack(files)
    return files


def _head(path: Path, length: int) -> bytes:
    with path.open("rb") as file:
        return file.read(length)


def _check_size(files: dict[str, bytes]) -> None:
    if sum(len(path) + len(data) for path, data in files.items()) > _READ_BYTES_MAX or len(files) > _FILES_MAX:
        raise refuse_source(f"the cloud-init drive has more than {_READ_BYTES_MAX:,} bytes or {_FILES_MAX} files", _FIX)


class _ReadLimitedImage(io.BytesIO):
    """An image that limits the number of reads, because folders that contain each other would be read forever."""

    reads = 0

    def read(self, size: int | None = -1) -> bytes:
        self.reads += 1
        if self.reads > _READS_MAX:
            raise EOFError
        return super().read(size)


def _files_of(image: bytes) -> dict[str, bytes]:
    import pycdlib  # slow to import

    disk = pycdlib.PyCdlib()
    disk.open_fp(_ReadLimitedImage(image))
    file_system = disk.get_rock_ridge_facade() if disk.has_rock_ridge() else disk.get_joliet_facade()
    files = {}
    for folder, _, file_names in file_system.walk("/"):
        for name in file_names:
            path = f"{folder.rstrip('/')}/{name}"
            if file_system.get_record(path).is_symlink():
                raise refuse_source("the cloud-init drive has a link", _FIX)
            with file_system.open_file_from_iso(path) as file:
                files[path[1:]] = file.read(kept_seeds.BYTES_MAX)
            _check_size(files)
    return files
