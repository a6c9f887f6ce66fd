"""The steps of a backup, one at a time, against a host that the test plays and signs for."""

import dataclasses

import pytest

from bettercompute.delivery.commands import CommandState
from bettercompute.errors import Refused
from bettercompute.object_storage import Store, file_name, file_of
from bettercompute.pki import certificates, jwe, signatures
from bettercompute.pki.tickets import write_point
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import secret_request_input
from bettercompute.services.backups import backups
from bettercompute.services.images import images as image_services
from bettercompute.services.instances import creation, lifecycle, reinstalls, workflows
from bettercompute.services.secrets.broker import SecretBroker
from bettercompute.store import commands, images, instance_workflows
from bettercompute.vms.backups.backup_store import AUTHORIZATION_REF
from bettercompute.vms.changes import Settings
from tests.instances.backup_site import Site
from tests.instances.made_up_hosts import GIB, add_host
from tests.instances.reporting_plane import status
from tests.unit.services.signing_site import WORLD, certified, context, folder, running, store  # noqa: F401 - fixtures

STORE = Store(url="https://store.invalid/backups", authorization="secret://store")


def files(image):
    return {file_of(image.url), *(file_of(volume.image.url) for volume in image.volumes)}


@pytest.fixture
async def site(context, database, store):  # noqa: F811
    await store.put(context, name="store", value=b"Bearer made-up\n", labels=None, set_by="test")
    for node_id in ("h1", "h2"):
        await add_host(database, node_id)
    keys = {node_id: await certified(database, node_id) for node_id in ("h1", "h2")}
    made = Site(dataclasses.replace(context, backup_store=STORE), keys)
    demo = images.NewImage(
        name="demo", url="https://images.invalid/demo", sha256=bytes(32), format="raw", created_by=""
    )
    await images.insert(database, demo)
    settings, placing = Settings(add_volumes=[GIB]), creation.Placing(node_id="h1")
    made.web = await made.runs(
        await made.do(creation.create, name="web", image="demo", settings=settings, placing=placing)
    )
    return made


async def test_the_controller_may_be_killed_at_every_step_and_a_lost_journal_costs_one_more_copy(site):
    await site.begin(name="saved")
    assert not await instance_workflows.open_ids(site.database, types=[backups.TYPE])
    lost = file_of(site.copy.url)
    await site.answer(reason="journal-lost")
    await site.answer()
    assert not await site.names()
    assert not await site.unwanted()
    assert (await site.answer()).state == "succeeded"
    assert len(await commands.list_page(site.database, page_size=10)) == 3
    saved = await images.get(site.database, "saved")
    assert (saved.size_bytes, saved.disk_bytes, saved.sha256) == (10, 10 * GIB, b"\7" * 32)
    assert [volume.volume_id for volume in saved.volumes] == [site.web.entry.volumes[0].volume_id]
    assert await site.unwanted() == {lost}

    await site.begin()
    states = [(await site.answer(reason="journal-lost")).state for _ in range(3)]
    assert (states, site.workflow.reason) == (["running", "running", "failed"], "journal-lost")
    assert len(await site.unwanted()) == 3

    # A gateway can write a result, also after its verdict, but it cannot sign one.
    await site.begin()
    assert (await site.answer(signer="h2")).state == "running"
    assert (await site.answer(signer="h2", verdict="verified")).reason == "not-attested"
    assert await site.names() == ["saved"]

    assert await instance_workflows.delete_ended(site.database, older_than_ms=3_600_000, batch_size=10) == 0
    await site.begin()
    assert await instance_workflows.delete_ended(site.database, older_than_ms=-1_000, batch_size=10) == 3
    assert await instance_workflows.running(site.database, site.web.instance_id) == site.workflow

    async with site.database.transaction() as transaction:
        await workflows.cancel(site.context, transaction, site.web, workflow_type=backups.TYPE, asked_by="test")
    assert (await site.step()).state == "cancelled"
    assert (await commands.get(site.database, command_id=site.copy.command_id)).state is CommandState.CANCELLED

    site.context = dataclasses.replace(site.context, backup_store=None)
    with pytest.raises(Refused, match=r"set `store_url` under \[instances\]"):
        await site.begin()


async def test_no_file_is_deleted_while_something_is_being_made_from_it_or_uploaded(site):
    first, second = await site.back_up("first"), await site.back_up("second")
    placing = creation.Placing(node_id="h2")
    clone = await site.do(creation.create, name="clone", image="first", settings=Settings(), placing=placing)
    await site.back_up("third", keep=1)
    assert await site.names() == ["third", "first"]
    assert await site.unwanted() == files(second)
    await image_services.remove(site.context, "first", removed_by="test")
    assert not await site.unwanted()
    clone = await site.runs(clone)
    assert await site.unwanted() == files(first)
    with pytest.raises(Refused, match="made from first, which was removed: give --image"):
        await site.do(reinstalls.rebuild, clone)

    await site.begin()
    await site.database.query("UPDATE commands SET state = 4 WHERE id = $1", site.copy.command_id)
    for refused in (site.do(reinstalls.rebuild, site.web), site.begin()):
        with pytest.raises(Refused, match=r"a backup of instance web is running: .* backup web --cancel"):
            await refused
    await site.do(lifecycle.change, site.web, "stop")
    await site.do(lifecycle.update, site.web, Settings(disk_iops=100))
    with pytest.raises(Refused, match="a backup of instance web is running"):
        await site.do(lifecycle.update, site.web, Settings(disk_bytes=20 * GIB))
    await site.do(lifecycle.change, site.web, "delete")
    assert ((await site.step()).state, site.workflow.reason) == ("cancelled", "deleted")
    assert (await commands.get(site.database, command_id=site.copy.command_id)).cancel_requested_by == "test"
    assert not await site.unwanted()
    await site.answer(reason="cancelled")
    assert await site.unwanted() == {file_of(site.copy.url)}
    assert await site.names() == ["third"]


async def test_only_a_host_with_a_file_to_upload_or_download_gets_the_secret(site, store):  # noqa: F811
    broker = SecretBroker(
        site.database, store=store, vault=None, environment={}, signing=lambda: site.context.signing, backup_store=STORE
    )

    async def secret(node_id, **names):
        one_use = certificates.generate_key()
        request = messages.SecretRequest(ref=AUTHORIZATION_REF, epk=write_point(one_use.public_key()), **names)
        request.node_sig.CopyFrom(signatures.sign(site.keys[node_id], secret_request_input(request)))
        response = await broker.answer(request, node_id)
        if response.error:
            return response.error
        return jwe.base64url_decode(jwe.unseal(one_use, jwe.SECRET, response.jwe, now_ms=WORLD.clock.now_ms())["value"])

    await site.begin(name="saved")
    await site.database.query("UPDATE commands SET state = 4")
    command = await commands.get(site.database, command_id=site.copy.command_id)
    ids = {"workflow_id": command.batch_id, "step_id": command.command_id}
    assert (await secret("h1", **ids), await secret("h2", **ids)) == (b"Bearer made-up", "not-bound")
    await site.answer()
    await site.answer()
    allocation = {"allocation_id": site.web.entry.allocation_id}
    assert await secret("h1", **ids) == await secret("h1", **allocation) == "not-bound"

    entry = (await site.do(reinstalls.rebuild, site.web, image="saved")).entry
    await site.controller.reconcile()
    assert (await secret("h1", **allocation), await secret("h2", **allocation)) == (b"Bearer made-up", "not-bound")

    # The controller takes a host's newer entry, so a host chooses these addresses.
    for url in (STORE.url_of(file_name(bytes(16))), f"https://elsewhere.invalid/{file_of(entry.image.url)}"):
        entry.image.url, entry.changed_at_ms = url, entry.changed_at_ms + 1
        await site.signs("h1", status(entry, carried=True))
        assert (await site.spec("h1")).full.instances.instances[0].image.url == url
        assert await secret("h1", **allocation) == "not-bound"
    entry.image.authorization_ref, entry.changed_at_ms = "secret://other", entry.changed_at_ms + 1
    await site.signs("h1", status(entry, carried=True))
    assert "an image refers to a secret" in await site.problem("h1")

    for reference, says in (
        (STORE.authorization, "only backups and migrations use it"),
        (AUTHORIZATION_REF, "own secret"),
    ):
        with pytest.raises(Refused, match=says):
            await running(site.context, reference)
