"""The places where a secret must not be, and how to look for it there."""

import asyncio
import base64
import contextlib
import os
from pathlib import Path

import asyncpg

from bettercompute.metal.partitions import read_table
from bettercompute.testing.rack import programs


def places_with(secret, places):
    return [name for name, content in places.items() if any(form in content for form in forms(secret))]


def forms(secret):
    """Return a secret as it is, in hex, and in both alphabets of base64 at each of the three alignments."""
    shifted = [secret[start:][: (len(secret) - start) // 3 * 3] for start in range(3)]
    encoded = [encode(part) for part in shifted for encode in (base64.b64encode, base64.urlsafe_b64encode)]
    return [secret, secret.hex().encode(), *encoded]


def readable_places(rack, machine):
    """Return the content of every log, table and command line, and of the journals with their events."""

    async def tables():
        connection = await asyncpg.connect(rack.stack.ready["database"])
        names = await connection.fetch("SELECT tablename FROM pg_tables WHERE schemaname = current_schema()")
        found = {
            f"table {name}": (await connection.fetchval(f"SELECT string_agg(t::text, '') FROM {name} t") or "").encode()
            for (name,) in names
        }
        await connection.close()
        return found

    places = asyncio.run(tables())
    journals = [*rack.agent_config.parent.rglob("journal*"), *machine.folder.rglob("journal*")]
    for path in filter(Path.is_file, (*rack.folder.rglob("*.log"), *journals)):
        places[str(path)] = path.read_bytes()
    places["kernel command line"] = (machine.folder / "proc/cmdline").read_bytes()
    places["arguments"] = b""
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            places["arguments"] += path.read_bytes()
    return places


def from_cidata(machine, name):
    with machine.disks[0].open("rb") as disk:
        table = read_table(lambda offset, length: os.pread(disk.fileno(), length, offset))
    start_bytes = max(partition.start_bytes for partition in table.partitions)
    return programs.run("mcopy", "-i", f"{machine.disks[0]}@@{start_bytes}", f"::{name}", "-")
