"""Keeps what takes minutes to build, until one of its sources changes."""

import fcntl
import hashlib
import shutil
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[1]


def sources_of_bcd():
    found = [path for name in ("src", "packaging", "requirements") for path in (ROOT / name).rglob("*")]
    return [path for path in found if path.is_file() and path.suffix != ".pyc"]


def kept(cache, name, sources, build):
    """Return the file or folder that `build` made in the empty folder that it was given."""
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in sorted(sources)))
    path = cache / f"{name}-{digest.hexdigest()[:16]}"
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            sys.stderr.write(f"building the {name}\n")
            with tempfile.TemporaryDirectory(dir=cache) as folder:
                build(Path(folder)).rename(path)
            for old in set(cache.glob(f"{name}-*")) - {path}:
                (shutil.rmtree if old.is_dir() else Path.unlink)(old)
    return path
