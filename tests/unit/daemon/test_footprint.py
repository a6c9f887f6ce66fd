"""What bcd leaves out of its imports. It changes the interpreter, so it runs in a process of its own."""

import subprocess
import sys

PROGRAM = """
import sys
from bettercompute.daemon.footprint import import_shutil, make_imports_lean

import_shutil()
make_imports_lean()
import hyperframe
assert hyperframe.__version__ and "importlib.metadata" not in sys.modules

import bettercompute.daemon.agent, bettercompute.daemon.instances.part
needless = {"bz2", "lzma", "compression.zstd", "tarfile", "zoneinfo", "bettercompute.daemon.instances.checks"}
assert not needless & set(sys.modules), needless & set(sys.modules)

import bz2, dataclasses, importlib.metadata, lzma
from compression import zstd
from bettercompute import driver
from bettercompute.daemon.instances import rules
from bettercompute.transport.link import bound_stdlib_tls  # a former name

assert importlib.metadata.version("hyperframe") == hyperframe.__version__
assert rules.accept.__annotations__ == rules.Record.forced.fget.__annotations__ == {}
assert "done_ms" in [field.name for field in dataclasses.fields(rules.Record)]
assert driver.serve.__annotations__, "drivers are described by their annotations"
"""


def test_only_what_bcd_never_reads_is_left_out():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
