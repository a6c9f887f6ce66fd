"""Backups of a running guest's disk, beside restic on the same file and the same MinIO.

Everything is real, in the namespaces of tests/hosts, so it needs root and libvirt. Our times are those of the command
with `--wait`. Heartbeats are sent by the event loop that answers `bcd status`, so the bench keeps asking that.

A restore is bound by the CPU: a third goes to the signed SHA-256, and most of the rest to age, zstd and the writing.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import os
import random
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest

from bench.measure import Figures, report, wait_for_turn
from bench.peers.sandbox import Missing, program
from bettercompute.daemon.status import server
from tests import minio_store
from tests.hosts import namespaces
from tests.hosts.backed_up import MIB, backing
from tests.hosts.image_server import serve_images
from tests.hosts.machine import Machine

__all__ = ["beside_restic", "memory"]

WAIT = ("--wait", "1h")
CHANGES = {"runs": MIB, "scattered": 4096}
"""The size of the pieces in which one per cent of the disk is written."""


def beside_restic(*, mib: int, repeats: int) -> None:
    """Make a first backup, one after each kind of change, and restores."""
    restic, runs = program("restic", debian="restic"), []
    for _ in range(repeats):
        with _guest(mib) as (provider, minio):
            peer = _restic(restic, provider, minio)
            backups = _watched(provider, partial(_backups, provider, peer, mib=mib), name="backup")
            runs.append(backups | _watched(provider, partial(_restores, provider, peer), name="restore"))
    version = subprocess.check_output([restic, "version"], text=True).split()[1]
    report("peers_backups", runs, mib=mib, restic=version)


def memory(*, mib: int) -> None:
    """Back a disk up and restore it, without a peer."""
    with _guest(mib) as (provider, _):
        backup = _watched(provider, lambda: {"first_s": _back_up(provider, "first")}, name="backup")
        restore = _watched(provider, lambda: {"restore_s": _restore(provider, "first")}, name="restore")
        report("backups_large", [backup | restore], mib=mib)


def _backups(provider: Any, restic: Callable[..., float], *, mib: int) -> Figures:
    [disk], times = provider.disks("big"), {}
    times["first"] = _back_up(provider, "first"), restic("backup", disk)
    for name, size_bytes in CHANGES.items():
        places = random.Random(1).sample(range(MIB, mib * MIB, size_bytes), max(mib * MIB // 100 // size_bytes, 1))
        provider.write("big", places, size_bytes)
        times[name] = _back_up(provider, name), restic("backup", disk)
    sizes = {f"{one}_mb": provider.json("images", "show", one)["size_bytes"] / MIB for one in ("first", *CHANGES)}
    return _beside(times) | sizes


def _restores(provider: Any, restic: Callable[..., float]) -> Figures:
    """Restore the last backup into the running instance, and then into the stopped one beside restic with `fsync`."""
    *_, last = CHANGES
    whole_s = _restore(provider, last)
    provider.run("instances", "stop", "big", *WAIT)
    ours_s = _restore(provider, last)
    restored = provider.folder / "restored"
    theirs_s = restic("restore", "latest", "--target", restored, then=partial(_flush, restored))
    return _beside({"restore": (ours_s, theirs_s)}) | {"restore_with_restart_s": whole_s}


def _beside(times: Mapping[str, tuple[float, float]]) -> dict[str, float]:
    return (
        {f"{name}_to_restic": ours_s / theirs_s for name, (ours_s, theirs_s) in times.items()}
        | {f"{name}_s": ours_s for name, (ours_s, _) in times.items()}
        | {f"restic_{name}_s": theirs_s for name, (_, theirs_s) in times.items()}
    )


def _flush(folder: Path) -> None:
    """restic ends with its file in the page cache, and a restore of ours with its disk flushed."""
    [path] = folder.rglob("*.qcow2")
    with path.open("rb") as file:
        os.fsync(file.fileno())


def _back_up(provider: Any, name: str) -> float:
    return _seconds(partial(provider.run, "instances", "backup", "big", "--name", name, *WAIT))


def _restore(provider: Any, name: str) -> float:
    return _seconds(partial(provider.run, "instances", "rebuild", "big", "--image", name, *WAIT))


def _restic(restic: Path, provider: Any, minio: minio_store.MinioStore) -> Callable[..., float]:
    """Return a function that times a command on a new repository."""
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(provider.folder),
        "RESTIC_REPOSITORY": f"s3:{minio.with_bucket('restic').url}",
        "RESTIC_PASSWORD": "made-up",
        "AWS_ACCESS_KEY_ID": minio_store.ACCESS_KEY,
        "AWS_SECRET_ACCESS_KEY": minio_store.SECRET_KEY,
        "AWS_DEFAULT_REGION": minio_store.REGION,
    }

    def run(*arguments: str | Path, then: Callable[[], None] = lambda: None) -> float:
        def work() -> None:
            command = provider.machine.network.command(restic, "--quiet", *arguments)
            subprocess.run(command, env=environment, check=True, stdout=subprocess.DEVNULL)
            then()

        return _seconds(work)

    run("init")
    return run


def _seconds(work: Callable[[], object]) -> float:
    wait_for_turn()
    os.sync()  # what the turn before has left to write is not this one's
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def _watched(provider: Any, work: Callable[[], Figures], *, name: str) -> Figures:
    """Add the memory of `bcd` with all its children, and its longest pause."""
    ended, bcd = threading.Event(), psutil.Process(provider.bcd.pid)
    server.ANSWER_TIMEOUT_S = 600  # a long pause is a figure, not an error

    def watch() -> Figures:
        rss_bytes, pause_s = 0, 0.0
        while not ended.wait(0.25):
            began = time.perf_counter()
            server.ask(provider.folder / "state")
            pause_s = max(pause_s, time.perf_counter() - began)
            with contextlib.suppress(psutil.NoSuchProcess):
                rss_bytes = max(rss_bytes, sum(one.memory_info().rss for one in (bcd, *bcd.children(recursive=True))))
        return {f"{name}_memory_mb": rss_bytes / 1e6, f"{name}_longest_pause_ms": 1000 * pause_s}

    with concurrent.futures.ThreadPoolExecutor() as threads:
        watching = threads.submit(watch)
        try:
            figures = work()
        finally:
            ended.set()
    return figures | watching.result()


@contextlib.contextmanager
def _guest(mib: int) -> Iterator[tuple[Any, minio_store.MinioStore]]:
    """Yield a provider whose guest `big` runs with a full disk, half of which can be compressed."""
    if shutil.which("minio") is None:
        raise Missing("minio is not installed: put conda-forge's minio-server on the PATH")
    with contextlib.ExitStack() as stack:
        try:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            site, machine = stack.enter_context(namespaces.site()), Machine(folder / "machine")
            stack.callback(machine.power_off)
            machine.power_on(site.host)
            images = stack.enter_context(serve_images(site.router.socket(), namespaces.FAR))
            minio = stack.enter_context(
                minio_store.minio_store(folder / "minio", network=site.router, address=namespaces.FAR)
            )
            provider = stack.enter_context(backing(machine, images, folder))
        except pytest.skip.Exception as lacking:
            raise Missing(lacking.msg) from None
        provider.add_store("s3", minio_store.LOGIN, "--s3", minio.url, "--region", minio_store.REGION, "--login")
        provider.create("big", disk=f"{mib}MiB")
        provider.run("instances", "stop", "big", *WAIT)
        [disk], piece = provider.disks("big"), folder / "piece"
        for start in range(1, mib, 64):
            count = min(64, mib - start)
            piece.write_bytes(b"".join(os.urandom(2048) + bytes(2048) for _ in range(256 * count)))
            write = f"write -q -s {piece} {start}M {count}M"
            subprocess.run(["qemu-io", "--format=qcow2", "--cache=unsafe", "--cmd", write, disk], check=True)
        provider.restart("big", "start", "big")
        yield provider, minio
