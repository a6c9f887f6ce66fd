"""Access one RBD image with the Ceph key that is limited to it, through Ceph's programs and qemu-img.

Each call runs in a child process with a time limit, because a call into Ceph's library may hang for ever.
"""

from __future__ import annotations

import contextlib
import json
import re
import tempfile
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bettercompute.daemon.instances.disks.qcow2 import qemu_img
from bettercompute.daemon.instances.folders import file_errors, make_folder
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.instances.runtime import InstanceFailed, PoolImage
from bettercompute.daemon.instances.storage import diagnosis
from bettercompute.daemon.instances.storage.pool_ports import PoolReachability

__all__: list[str] = []

# A child that outlived a killed daemon could write to an image that the host has reported as closed.
DIES_WITH_BCD: Final = ("setpriv", "--pdeathsig", "KILL")
OBJECT_BYTES_MAX: Final = 16 << 20

# /run is in memory, so the key files below it never reach a disk.
_PRIVATE: Final = Path("/run/bcd-instances")
_REACH_S: Final = 8  # the timeout of a test of whether the cluster answers
_CALL_TIMEOUT_S: Final = 30
_ATTEMPTS_MAX: Final = 3
_KEY_REFUSED: Final = "connect to cluster: (13)"
# An OSD has blocklisted the address.
_BLOCKLISTED: Final = re.compile(r"\(108\) Cannot send after")
# ENOENT from `rados stat` or `rados get`: the object does not exist.
_MISSING: Final = re.compile(r"error (stat-ing|getting) \S+: \(2\)")


@contextlib.contextmanager
def private_folder() -> Iterator[Path]:
    """Yield an empty folder that only root can enter, for files that programs read keys from."""
    with file_errors():
        make_folder(_PRIVATE, 0o700)
        with tempfile.TemporaryDirectory(dir=_PRIVATE, prefix="keys-") as name:
            yield Path(name)


@dataclass(frozen=True, slots=True, kw_only=True)
class Access:
    """How programs reach an image, for as long as `opened` lasts."""

    image: PoolImage
    folder: Path

    @property
    def arguments(self) -> tuple[str, ...]:
        """The connection arguments for `rbd` and `rados`."""
        return (f"--conf={self.folder / 'conf'}", f"--id={self.image.user}", f"--pool={self.image.ceph_pool}")

    @property
    def qemu_options(self) -> dict[str, str]:
        """The options for QEMU's RBD block driver."""
        image = self.image
        conf = str(self.folder / "conf")
        return {"driver": "rbd", "pool": image.ceph_pool, "image": image.name, "user": image.user, "conf": conf}

    @property
    def qemu_name(self) -> str:
        """The image's file name for qemu-img. It forces the raw format, so the guest's data is never parsed."""
        return "json:" + json.dumps({"driver": "raw", "file": self.qemu_options})

    async def run(self, program: str, *arguments: str | Path, timeout_s: float = _CALL_TIMEOUT_S) -> str:
        """Run `rbd` or `rados`, and return its output. The request must be one that can be repeated."""
        return await _run_client(program, *self.arguments, *arguments, timeout_s=timeout_s)


class Ceph:
    """What a host does to an image besides running a guest on it. The methods raise `InstanceFailed`."""

    @contextlib.asynccontextmanager
    async def opened(self, image: PoolImage) -> AsyncIterator[Access]:
        """Write the key and the cluster's addresses to files. The host needs no /etc/ceph."""
        with private_folder() as folder:
            (folder / "key").write_bytes(image.key)
            settings = {"mon host": ",".join(image.monitors), "keyfile": folder / "key", "keyring": "/dev/null"}
            lines = (f"{name} = {value}\n" for name, value in settings.items())
            (folder / "conf").write_text("".join(["[global]\n", *lines]))
            yield Access(image=image, folder=folder)

    async def reach(self, image: PoolImage) -> PoolReachability:
        """Test the pool with a `stat` of the image's header. "No such object" counts as an answer too.

        Opening the image would register an RBD watcher, which would be mistaken for a running guest.
        """
        try:
            await self._exists(image, f"rbd_header.{image.image_id}")
        except ProgramFailed as failure:
            if _KEY_REFUSED in failure.problem:
                return PoolReachability.KEY_REFUSED
            return PoolReachability.REFUSED if _BLOCKLISTED.search(failure.problem) else PoolReachability.SILENT
        return PoolReachability.ANSWERS

    async def probe(self, image: PoolImage, address: str) -> str:
        """Write to the host's test image with QEMU's own driver. Return why that fails, or an empty text."""
        async with self.opened(image) as access:
            try:
                # Try `rados` first, because QEMU hides why it cannot connect.
                header = ("stat", f"rbd_header.{image.image_id}")
                await access.run(
                    "rados", "--no-mon-config", f"--client-mount-timeout={_REACH_S}", *header, timeout_s=2 * _REACH_S
                )
                # Write more than a jumbo frame, so that a wrong MTU shows. Ceph may skip zeros, so write ones.
                write = ("bench", "-w", "-c", "1", "-s", "64k", "--pattern=1", "-t", "none", access.qemu_name)
                await _run_client("qemu-img", *write, timeout_s=_CALL_TIMEOUT_S)
            except ProgramFailed as failure:
                return await diagnosis.explain(failure.problem, image, address=address)
        return ""

    async def is_blank(self, image: PoolImage) -> bool:
        """Return whether the first MiB of an image has only zeros."""
        async with self.opened(image) as access:
            start = access.folder / "start"
            await _run_client(
                "qemu-img", "dd", "bs=1M", "count=1", f"if={access.qemu_name}", f"of={start}", timeout_s=_CALL_TIMEOUT_S
            )
            return not start.read_bytes().strip(b"\0")

    async def size_of(self, image: PoolImage) -> int:
        """Return the image's present size in bytes."""
        async with self.opened(image) as access:
            with translate_program_failure():
                # Not `rbd info`, which also reads objects of the pool that the key does not allow.
                query = ("qemu-img", "info", "--output=json", access.qemu_name)
                return int(json.loads(await _run_client(*query, timeout_s=_CALL_TIMEOUT_S))["virtual-size"])

    async def ensure_size(self, image: PoolImage) -> None:
        """Grow an image that is smaller than `image.size_bytes`."""
        if await self.size_of(image) < image.size_bytes:
            async with self.opened(image) as access:
                with translate_program_failure():
                    await access.run("rbd", "resize", "--no-progress", f"--size={image.size_bytes}B", image.name)

    async def write(self, image: PoolImage, source: Path, source_format: str) -> None:
        """Overwrite the start of an image with a disk that has passed its checks."""
        async with self.opened(image) as access:
            with translate_program_failure():
                # Zeros are written too: an earlier attempt may have had another source.
                copy = ("convert", "-n", "-W", "-t", "none", "-f", source_format, source, access.qemu_name)
                await qemu_img(*copy, launcher=DIES_WITH_BCD)

    async def load(self, image: PoolImage, name: str) -> bytes | None:
        """Return a named RADOS object that is stored with the image. None: there is none."""
        async with self.opened(image) as access:
            with translate_program_failure():
                try:
                    await access.run("rados", *_object_arguments("get", image, name), access.folder / "object")
                except ProgramFailed as failure:
                    if _MISSING.search(failure.problem):
                        return None
                    raise
            with (access.folder / "object").open("rb") as file:
                return file.read(OBJECT_BYTES_MAX)

    async def save(self, image: PoolImage, name: str, content: bytes) -> None:
        """Atomically replace a named RADOS object that is stored with the image."""
        async with self.opened(image) as access:
            (access.folder / "object").write_bytes(content)
            with translate_program_failure():
                await access.run("rados", *_object_arguments("put", image, name), access.folder / "object")

    async def _exists(self, image: PoolImage, name: str) -> bool:
        async with self.opened(image) as access:
            try:
                await access.run("rados", "--no-mon-config", "stat", name, timeout_s=_REACH_S)
            except ProgramFailed as failure:
                if _MISSING.search(failure.problem):
                    return False
                raise
        return True


async def _run_client(*argv: str | Path, timeout_s: float) -> str:
    """Run a Ceph client, and retry if it crashes. It does so now and then, mostly while it stops its threads."""
    for _ in range(_ATTEMPTS_MAX - 1):
        try:
            return await run_program(*DIES_WITH_BCD, *argv, timeout_s=timeout_s)
        except ProgramFailed as failure:
            # Only a negative status is a crash: it means that a signal has killed the client.
            if failure.status is None or failure.status > 0:
                raise
    return await run_program(*DIES_WITH_BCD, *argv, timeout_s=timeout_s)


def _object_arguments(verb: str, image: PoolImage, name: str) -> tuple[str, ...]:
    """Return the `rados` arguments to get or put an object in one request.

    The object's name begins with the image's data prefix, because the key cannot write elsewhere.
    """
    return "-b", str(OBJECT_BYTES_MAX), verb, f"rbd_data.{image.image_id}.{name}"


@contextlib.contextmanager
def translate_program_failure() -> Iterator[None]:
    """Report a program that has failed as a pool that does not answer."""
    try:
        yield
    except ProgramFailed as failure:
        problem = f"a request to the storage pool has failed ({failure.problem[-200:]})"
        raise InstanceFailed("pool-unreachable", f"{problem}: check the cluster's health") from None
