"""An empty machine for the install script: namespaces in which the system's folders are copies in memory."""

import asyncio
import subprocess
from pathlib import Path

WAIT_S = 120
PREPARE = """
set -e
mount -t tmpfs none /run
mkdir -p /run/systemd/system /run/bin
for folder in /etc /opt /usr/local /var/lib; do
    mkdir -p /run/changed$folder /run/work$folder
    mount -t overlay none -o lowerdir=$folder,upperdir=/run/changed$folder,workdir=/run/work$folder $folder
done
cp "$1" /run/bin/systemctl
echo ready
cat
"""
# The test of the packages runs the script under the real systemd.
SYSTEMCTL = """#!/bin/sh
echo "$*" >>/run/systemctl.log
is_down() { flock -n /run/bcd.lock true; }
stop() { is_down || { kill "$(cat /run/bcd.pid)"; flock /run/bcd.lock true; }; }
start() {
    is_down || return 0
    (exec 9>/run/bcd.lock; flock 9; exec setsid env -i $(grep -v '^#' /etc/bcd/environment) /opt/bcd/bin/bcd node) \\
        >>/run/bcd.log 2>&1 &
    echo $! >/run/bcd.pid
}
case $1 in
enable) start ;;
disable) stop ;;
try-restart) is_down || { stop; start; } ;;
esac
"""
PATH = "/run/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class NewMachine:
    def __init__(self, folder: Path):
        systemctl = folder / "systemctl"
        systemctl.write_text(SYSTEMCTL)
        systemctl.chmod(0o755)
        command = ["unshare", "--mount", "--pid", "--mount-proc", "--kill-child", "sh", "-c", PREPARE, "sh", systemctl]
        self._holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._holder.stdout.readline() == b"ready\n"

    def stop(self):
        """End the machine's first process, and with it all others."""
        self._holder.communicate(b"")

    async def run(self, *command, typed="", **variables):
        """Return the exit code and all output of a command on the machine."""
        spaces = f"/proc/{self._holder.pid}/ns"
        # Not the event loop's subprocess: uvloop leaves copies of its pipes open in the daemon.
        done = await asyncio.to_thread(
            subprocess.run,
            ["nsenter", f"--mount={spaces}/mnt", f"--pid={spaces}/pid_for_children", *map(str, command)],
            env={"PATH": PATH, **variables},
            input=typed,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            timeout=WAIT_S,
        )
        return done.returncode, done.stdout

    async def must(self, *command, **options):
        code, said = await self.run(*command, **options)
        assert code == 0, said
        return said

    async def files(self):
        """Return each file that differs from the empty machine, with the time of its last change."""
        found = await self.must("find", "/run/changed", "-type", "f,l", "-printf", "/%P %C@\n")
        return dict(line.rsplit(" ", 1) for line in found.splitlines())
