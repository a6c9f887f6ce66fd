"""docs/install/from-source.md as it stands: by root, on a machine whose folders, processes and network end with it.

Stand-ins are `pip`, which is uv with the packages of `make setup`, and `systemctl`, which runs what a unit says as the
unit's user: no systemd runs where tests do.
"""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.install_commands import commands
from tests.e2e.installing import BOUND_S, ROOT, UV, install
from tests.e2e.manual import pages

UNSHARE = ("unshare", "--mount", "--net", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc")
# No service sees a home folder, and many a Python lies in one.
PYTHONS = ("/usr/bin/python3", "/usr/local/bin/python3")

# What an earlier installation left, as the machine that runs this may have one of its own. Each test begins without.
INSTALLED = "etc/better-compute etc/bcd opt/better-compute var/lib/better-compute var/lib/bcd var/lib/bcd-2"
MACHINE = """
set -eu
mount -t tmpfs none {scratch}
for folder in {installed}; do
  mkdir -p {scratch}/before/$folder
  touch {scratch}/before/$folder/config.toml
done
for folder in etc opt usr/local var/lib {checkout}; do
  mkdir -p {scratch}/before/$folder {scratch}/$folder/upper {scratch}/$folder/work {scratch}/home
  layers=lowerdir={scratch}/before/$folder:/$folder,upperdir={scratch}/$folder/upper,workdir={scratch}/$folder/work
  mount -t overlay -o $layers none /$folder
done
# The machine's own ones are below these layers, and stay.
(cd / && rm -r {installed} && rm -f usr/local/bin/better-compute usr/local/bin/bcd)
UV_CACHE_DIR=$({uv} cache dir)
export UV_CACHE_DIR HOME={scratch}/home
{own_python} -c 'from pyroute2 import IPRoute; IPRoute().link("set", index=1, state="up")'
hostname localhost
export PATH={tools}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
cd /{checkout}
set -x
"""

PYTHON3 = """#!/bin/sh
if [ "$1 $2" = "-m venv" ]; then
  {python} -m venv --without-pip "$3"
  printf '#!/bin/sh\\nshift; exec {uv} pip install --offline --quiet --python %s/bin/python "$@"\\n' "$3" > "$3/bin/pip"
  exec chmod +x "$3/bin/pip"
fi
exec {python} "$@"
"""

SYSTEMCTL = """#!{python}
import pathlib, re, shlex, socket, subprocess, sys

name = sys.argv[-1]
unit = dict(re.findall(r"^(\\w+)=(.*)$", pathlib.Path("/etc/systemd/system", name + ".service").read_text(), re.M))
assert unit["Type"] == "notify" and pathlib.Path(unit["EnvironmentFile"].removeprefix("-")).is_file()
manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
manager.bind("\\0manager-of-" + name)
log = pathlib.Path("{scratch}", name + ".log")
subprocess.Popen(
    ["runuser", "-u", unit.get("User", "root"), "--", *shlex.split(unit["ExecStart"])],
    env={{"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin", "NOTIFY_SOCKET": "@manager-of-" + name}},
    cwd="/", stdin=subprocess.DEVNULL, stdout=log.open("w"), stderr=subprocess.STDOUT,
)
manager.settimeout(120)
# The page asks `bcd status` next, as a person does some seconds later.
awaited = b"STATUS=connected" if name.startswith("bcd") else b"READY=1"
try:
    while not manager.recv(4096).startswith(awaited):
        pass
except TimeoutError:
    sys.exit(name + " is not up: " + log.read_text()[-3000:])
"""


def python_of_services() -> str:
    """Return a Python that services can run."""
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user cannot make namespaces")
    wanted = "import sys, venv; sys.exit(sys.version_info < (3, 11))"
    for path in PYTHONS:
        if (
            Path(path).exists()
            and subprocess.run([path, "-c", wanted], capture_output=True, check=False).returncode == 0
        ):
            return path
    pytest.skip(f"no Python 3.11 with venv is at {' or '.join(PYTHONS)}")


@pytest.mark.long
@pytest.mark.timeout(BOUND_S)
def test_a_server_and_two_nodes_are_installed_as_the_page_says(tmp_path: Path) -> None:
    python = python_of_services()
    # So that uv has the packages for this Python, too.
    install(Path(python), "--target", str(tmp_path / "packages"), "--require-hashes", "-r", "requirements/runtime.lock")
    tools, scratch = tmp_path / "tools", tmp_path / "scratch"
    tools.mkdir()
    scratch.mkdir()
    for name, text in (("python3", PYTHON3), ("systemctl", SYSTEMCTL)):
        (tools / name).write_text(text.format(python=python, uv=UV, scratch=scratch), "utf-8")
        (tools / name).chmod(0o755)
    machine = MACHINE.format(
        scratch=scratch,
        tools=tools,
        checkout=str(ROOT).strip("/"),
        own_python=sys.executable,
        installed=INSTALLED,
        uv=UV,
    )
    done = subprocess.run(
        [*UNSHARE, "sh", "-c", machine + commands(*pages.FROM_A_CHECKOUT) + "better-compute nodes list\n"],
        capture_output=True,
        text=True,
        timeout=BOUND_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-6000:]
    assert re.search(r"^state +connected$", done.stdout, re.MULTILINE)
    assert re.search(r"^second\s+connected", done.stdout, re.MULTILINE)
