"""An empty machine for the install script: namespaces in which the system's folders are copies in memory."""

import asyncio
from dataclasses import dataclass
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
stop() { [ ! -e /run/bcd.pid ] || { kill "$(cat /run/bcd.pid)"; flock /run/bcd.lock rm /run/bcd.pid; }; }
start() {
    [ -e /run/bcd.pid ] && return
    (exec 9>/run/bcd.lock; flock 9; exec setsid env -i $(grep -v '^#' /etc/bcd/environment) /opt/bcd/bin/bcd node) \\
        >>/run/bcd.log 2>&1 &
    echo $! >/run/bcd.pid
}
case $1 in
enable) start ;;
disable) stop ;;
try-restart) [ ! -e /run/bcd.pid ] || { stop; start; } ;;
esac
"""
PATH = "/run/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


@dataclass
class NewMachine:
    holder: asyncio.subprocess.Process

    @classmethod
    async def start(cls, folder: Path):
        systemctl = folder / "systemctl"
        systemctl.write_text(SYSTEMCTL)
        systemctl.chmod(0o755)
        holder = await asyncio.create_subprocess_exec(
            *("unshare", "--mount", "--pid", "--mount-proc", "--kill-child", "sh", "-c", PREPARE, "sh", systemctl),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        assert await holder.stdout.readline() == b"ready\n"
        return cls(holder)

    async def stop(self):
        await self.holder.communicate(b"")

    async def run(self, *command, typed="", **variables):
        """Return the exit code and all output of a command on the machine."""
        spaces = f"/proc/{self.holder.pid}/ns"
        process = await asyncio.create_subprocess_exec(
            *("nsenter", f"--mount={spaces}/mnt", f"--pid={spaces}/pid_for_children", *map(str, command)),
            env={"PATH": PATH, **variables},
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,
        )
        said, _ = await asyncio.wait_for(process.communicate(typed.encode()), WAIT_S)
        return process.returncode, said.decode()

    async def must(self, *command, **options):
        code, said = await self.run(*command, **options)
        assert code == 0, said
        return said

    async def files(self):
        """Return each file that differs from the empty machine, with the time of its last change."""
        found = await self.must("find", "/run/changed", "-type", "f,l", "-printf", "/%P %C@\n")
        return dict(line.rsplit(" ", 1) for line in found.splitlines())
