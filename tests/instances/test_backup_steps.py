"""The steps of a backup, one at a time, against a host that the test plays and signs for."""

import contextlib
import dataclasses

import pytest

from bettercompute.capacity.backup_store import AUTHORIZATION_REF, Store, file_name, file_of
from bettercompute.capacity.changes import Settings
from bettercompute.controllers.instance_workflows import InstanceWorkflowsController
from bettercompute.controllers.instances import InstancesController
from bettercompute.delivery.commands import CommandState
from bettercompute.errors import Refused
from bettercompute.pki import certificates, jwe, signatures
from bettercompute.pki.tickets import write_point
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import command_update_input, secret_request_input
from bettercompute.services.instances import backups, copies, lifecycle, workflows
from bettercompute.services.instances import images as image_services
from bettercompute.services.secrets.broker import SecretBroker
from bettercompute.store import commands, images, instance_workflows, instances, store_files
from tests.instances.made_up_hosts import GIB, add_host
from tests.instances.test_host_reports import Plane, status
from tests.unit.services.test_secrets import WORLD, certified, context, folder, running, store  # noqa: F401 - fixtures

STORE = Store(url="https://store.invalid/backups", authorization="secret://store")


class Killed(Exception):
    pass


class Site(Plane):
    def __init__(self, context, keys):  # noqa: F811
        self.database, self.context, self.keys = context.database, context, keys
        self.asker = lifecycle.Asker(context=context, name="test")
        self.controller = InstancesController(context)

    async def do(self, function, *arguments, **options):
        async with self.database.transaction() as transaction:
            return await function(self.asker, transaction, *arguments, **options)

    async def runs(self, instance):
        await self.signs(instance.node_id, status(instance.entry, made=True))
        return await instances.get(self.database, instance.instance_id)

    async def begin(self, **options):
        async with self.database.transaction() as transaction:
            self.workflow = await backups.begin(self.context, transaction, self.web, asked_by="test", **options)
        return await self.step()

    async def step(self):
        """Take a step in a controller that is killed before it commits, and then in two new ones."""
        workflow_id, types = self.workflow.workflow_id, {backups.TYPE: backups.take_step}
        with contextlib.suppress(Killed):
            async with self.database.transaction() as transaction:
                await workflows.take_step(self.context, transaction, workflow_id=workflow_id, types=types)
                raise Killed
        for _ in range(2):
            await InstanceWorkflowsController(self.context).reconcile()
        self.workflow = await instance_workflows.get(self.database, workflow_id)
        return self.workflow

    @property
    def copy(self):
        return next(copy for copy in copies.of(self.workflow) if not copy.sha256)

    async def answer(self, *, reason="", signer="h1", verdict="expected"):
        """Store the end of the current command as a gateway does, and take a step."""
        copy, state = self.copy, CommandState.FAILED if reason else CommandState.SUCCEEDED
        result = messages.InstanceSnapshotResult(
            url=copy.url, sha256=b"\7" * 32, format="qcow2", size_bytes=5, disk_bytes=copy.disk_bytes
        ).SerializeToString()
        covered = command_update_input(command_id=copy.command_id, state=state, result=result)
        await self.database.query(
            "UPDATE commands SET state = $2, reason = $3, result = $4, update_signature = $5, attestation = $6,"
            " finished_at = compute_now() WHERE id = $1",
            *(copy.command_id, int(state), reason, result),
            *(signatures.sign(self.keys[signer], covered).SerializeToString(), verdict),
        )
        return await self.step()

    async def back_up(self, name, **options):
        await self.begin(name=name, **options)
        await self.answer()
        assert (await self.answer()).state == "succeeded"
        return await images.get(self.database, name)

    async def names(self):
        return [image.name for image in await images.backups(self.database, self.web.instance_id)]

    async def unwanted(self):
        """Delete what the controller of the store's files would, and return it."""
        found = await store_files.claim_unwanted(self.database, page_size=100)
        for name in found:
            await store_files.forget(self.database, name)
        return set(found)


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
    settings, placing = Settings(add_volumes=[GIB]), lifecycle.Placing(node_id="h1")
    made.web = await made.runs(
        await made.do(lifecycle.create, name="web", image="demo", settings=settings, placing=placing)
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
    placing = lifecycle.Placing(node_id="h2")
    clone = await site.do(lifecycle.create, name="clone", image="first", settings=Settings(), placing=placing)
    await site.back_up("third", keep=1)
    assert await site.names() == ["third", "first"]
    assert await site.unwanted() == files(second)
    await image_services.remove(site.context, "first", removed_by="test")
    assert not await site.unwanted()
    clone = await site.runs(clone)
    assert await site.unwanted() == files(first)
    with pytest.raises(Refused, match="made from backup first, which was removed: give --image"):
        await site.do(lifecycle.rebuild, clone)

    await site.begin()
    await site.database.query("UPDATE commands SET state = 4 WHERE id = $1", site.copy.command_id)
    for refused in (site.do(lifecycle.rebuild, site.web), site.begin()):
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

    entry = (await site.do(lifecycle.rebuild, site.web, image="saved")).entry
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
        (STORE.authorization, "only backups and moves use it"),
        (AUTHORIZATION_REF, "own secret"),
    ):
        with pytest.raises(Refused, match=says):
            await running(site.context, reference)
