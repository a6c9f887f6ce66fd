"""What the first release left in its database is opened and delivered, and its nodes can change to signed commands.

The sample was made by the first release with its defaults, under the keys of `backup-format-1.tar.gz`: two nodes that
are away, and an unsigned spec and an unsigned command that wait for each.
"""

from __future__ import annotations

import asyncio
import functools
import gzip
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from bettercompute.pki import certificates, keyfiles
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.protocol import messages
from bettercompute.server.config import ApiSection, GatewaySection, PkiSection, ServerConfig
from bettercompute.services import pki_setup
from bettercompute.store import migrations
from bettercompute.store.database import DedicatedConnection
from tests.archives import extract
from tests.e2e.in_process import WAIT_S, WORLD, Site
from tests.polling import poll_async
from tests.ports import free_port

VECTORS = Path(__file__).parents[1] / "vectors"
HOUR_MS = 3_600_000


async def restore(dsn: str) -> None:
    """Load the sample. Its commands end an hour from now, and not when the sample has become old."""
    connection = await DedicatedConnection.open(dsn, application_name="tests")
    try:
        await connection.script(gzip.decompress((VECTORS / "first-release-database.sql.gz").read_bytes()).decode())
        await connection.script("SET search_path = public")
        for row in await connection.query("SELECT id, body FROM commands WHERE state = 1"):
            body = messages.CommandBody.FromString(row["body"])
            body.issued_at_ms = WORLD.clock.now_ms()
            body.not_after_ms = body.issued_at_ms + HOUR_MS
            await connection.query(
                "UPDATE commands SET body = $2, not_after = at_ms($3) WHERE id = $1",
                row["id"],
                body.SerializeToString(),
                body.not_after_ms,
            )
    finally:
        await connection.close()


def keys_of_the_sample(folder: Path) -> KeyFolder:
    """Unpack the sample's keys. A worker's certificate lives a year, and the sample longer: it gets a new one."""
    with tarfile.open(VECTORS / "backup-format-1.tar.gz") as backup:
        extract(backup, folder, [member for member in backup if member.name.startswith("pki/")])
    keys = KeyFolder(folder / "pki")
    root, worker = keys.authority(keyfiles.COMMAND_ROOT), certificates.generate_key()
    leaf = certificates.make_worker_leaf(
        root, public_key=worker.public_key(), serial=WORLD.ids.random_bytes(16), now_ms=WORLD.clock.now_ms()
    )
    chain = b"".join(certificate.public_bytes(Encoding.PEM) for certificate in (leaf, root.certificate))
    keys.write_chain(keyfiles.WORKER, worker, chain)
    pki_setup.issue_gateway(keys, names=["127.0.0.1"], world=WORLD)
    return keys


@pytest.fixture
async def site(empty_dsn: str, tmp_path: Path) -> AsyncIterator[Site]:
    await restore(empty_dsn)
    await migrations.migrate(empty_dsn)
    port = free_port()
    config = ServerConfig(
        state_dir=str(tmp_path / "plane"),
        api=ApiSection(host="127.0.0.1", port=0),
        gateway=GatewaySection(name="gw", host="127.0.0.1", port=port, advertise_url=f"https://127.0.0.1:{port}"),
    )
    made = Site(tmp_path, empty_dsn, config, keys_of_the_sample(config.state_path))
    await made.start()
    yield made
    await asyncio.gather(*(node.stop() for node in made.nodes.values()))
    await made.stack.aclose()


async def spec(site: Site, node_id: str) -> dict[str, Any]:
    shown: dict[str, Any] = await site.ask("get", f"/v1/nodes/{node_id}/spec")
    return shown


async def newest_command(site: Site, node_id: str) -> tuple[str, str]:
    """Return the state of a node's newest command, and the reason for it."""
    listed = await site.ask("get", "/v1/commands", node_id=node_id, limit=1)
    return listed["items"][0]["state"], listed["items"][0]["reason"]


until = functools.partial(poll_async, timeout_s=WAIT_S, pause_s_max=0.1)


async def test_what_waits_unsigned_is_delivered_and_specs_also_once_signing_is_on(site: Site) -> None:
    # Upgraded with the same configuration: nothing is signed, as before.
    await site.join("n1")

    async def delivered() -> bool:
        return (await newest_command(site, "n1"))[0] == "succeeded" and (await spec(site, "n1"))["state"] == "applied"

    await until(delivered)
    shown = await spec(site, "n1")
    assert (shown["generation"], shown["signed"], shown["spec"]) == (1, False, {"daemon": {"log_level": "warning"}})

    # Signing is switched on. Both nodes take their specs, which are signed for it. A command that waited is refused.
    site.config = site.config.model_copy(update={"pki": PkiSection(command_signing=True)})
    await site.restart()
    await site.join("n2")

    async def signed() -> bool:
        specs = [await spec(site, node_id) for node_id in ("n1", "n2")]
        return [(one["state"], one["signed"]) for one in specs] == [("applied", True)] * 2

    await until(signed)
    assert (await spec(site, "n2"))["spec"] == {"daemon": {"log_level": "warning"}}

    async def refused() -> bool:
        return await newest_command(site, "n2") == ("failed", "rejected-bad-signature")

    await until(refused)
    await site.all_run()
    # From then on the installation signs by default.
    site.config = site.config.model_copy(update={"pki": PkiSection()})
    await site.restart()
    await site.all_run()
