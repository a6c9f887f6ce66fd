"""Streamed backups on a calendar that the test turns: it plays the hosts, and the store is a dictionary."""

import dataclasses
import hashlib

import pyrage

from bettercompute.controllers.backup_audits import BackupAuditsController
from bettercompute.controllers.backup_checks import BackupChecksController
from bettercompute.controllers.backup_deletions import BackupDeletionsController
from bettercompute.controllers.backup_plans import BackupPlansController
from bettercompute.controllers.instance_workflows import InstanceWorkflowsController
from bettercompute.delivery.commands import CommandState
from bettercompute.object_storage import MANIFESTS, Store, StoreKind
from bettercompute.pki import certificates, signatures
from bettercompute.pki.identity import NodeIdentity
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.envelopes import command_update_input
from bettercompute.services.backups import plans, scan
from bettercompute.services.doctor.finding import DoctorContext
from bettercompute.services.keys import load_service_keys
from bettercompute.services.secrets.backups import BackupSecrets
from bettercompute.services.store_addresses import Signer
from bettercompute.services.store_client import Answer, StoreClient
from bettercompute.store import backup_plans, backups, images, recovery, stores
from bettercompute.system import SystemClock
from bettercompute.testing.postgres import freeze_clock
from bettercompute.vms.backups import backup_chains
from bettercompute.vms.images.image_copies import Upload
from bettercompute.workflows.backup_plans import Plan
from tests.instances.backup_site import Site
from tests.instances.made_up_hosts import CLAIMED, add_host
from tests.unit.services.signing_site import certified

RECOVERY = pyrage.x25519.Identity.generate()
STORE = Store(
    name="offsite",
    kind=StoreKind.SIGNED_HTTP,
    url="https://store.invalid/backups",
    authorization="secret://store",
    recovery_key=str(RECOVERY.to_public()),
    conditional=True,
)
NIGHTLY = Plan(name="nightly", store=STORE.name, spread_ms=0, keep_daily=3)


class Shelf(StoreClient):
    """The control plane's client of a store in memory. tests/backups/test_stores.py has the real ones."""

    def __init__(self):
        self.store, self.files, self.is_down = STORE, {}, False

    async def request(self, method, file, *, content=b"", **_options):
        if self.is_down:
            return Answer(method=method, status=503, headers={}, body=b"")
        body = self.files.setdefault(file, content) if method == "PUT" else self.files.get(file)
        if method == "DELETE":
            self.files.pop(file, None)
        headers = {"content-length": str(len(body or b""))}
        return Answer(method=method, status=404 if body is None else 200, headers=headers, body=body or b"")

    async def manifests(self, *, after):
        ids = [name.removeprefix(MANIFESTS).removesuffix(".json") for name in self.files if name.startswith(MANIFESTS)]
        return sorted(one for one in ids if one > after and not Upload.of_marker(one)), False

    async def image_uploads(self):
        return [upload for name in self.files if (upload := Upload.of_marker(name.removeprefix(MANIFESTS)))]

    async def signer(self):
        return Signer(self.store, b"made-up", now_ms=0)


class Calendar(SystemClock):
    at_ms = 0

    def now_ms(self):
        return self.at_ms


class Streaming(Site):
    """h1 and h2 stream, and the host `old` does not. The instance `web` is on h1."""

    size = 1
    """How often a backup's file repeats its id."""

    @classmethod
    async def open(cls, context, folder, secrets):
        database, shelf = context.database, Shelf()
        for node_id in ("h1", "h2"):
            claimed = (*CLAIMED, capabilities.INSTANCE_BACKUP_CHAINS, capabilities.INSTANCE_SNAPSHOTS)
            await add_host(database, node_id, claimed=claimed)
        await add_host(database, "old")
        await secrets.put(context, name="store", value=b"made-up", labels=None, set_by="test")
        await stores.insert(database, STORE)
        keys = {node_id: await certified(database, node_id) for node_id in ("h1", "h2")}
        await database.query("UPDATE node_certs SET not_after = not_after + interval '3 years'")
        site = cls(dataclasses.replace(context, open_store=lambda _: shelf, confirms_backups=True), keys)
        site.shelf, site.secrets, site.node_ca = shelf, secrets, load_service_keys(folder).node_cas[0]
        demo = images.NewImage(name="demo", url="https://i.invalid/a", sha256=bytes(32), format="raw", created_by="")
        await images.insert(database, demo)
        site.web = await site.runs(await site.create("web", "h1"))
        await site.turn_to(context.world.clock.now_ms())
        return site

    async def turn_to(self, at_ms):
        self.now_ms = at_ms
        await freeze_clock(self.database, now_ms=at_ms)

    async def follow(self, plan, instance=None):
        async with self.database.transaction() as transaction:
            await plans.add(self.context, transaction, plan, asked_by="test")
            await plans.assign(self.context, transaction, instance or self.web, plan.name, asked_by="test")

    async def work(self):
        """Let the controllers and the hosts do all that is due."""
        planning, stepping = BackupPlansController(self.context), InstanceWorkflowsController(self.context)
        await self.audit()
        await planning.reconcile()
        await stepping.reconcile()
        if await self.answer_commands():
            await stepping.reconcile()
            while await BackupChecksController(self.context).reconcile():
                pass
            await planning.reconcile()
            if await self.answer_commands():
                await planning.reconcile()
        while await BackupDeletionsController(self.context).reconcile():
            pass

    async def audit(self):
        auditing = BackupAuditsController(self.context)
        while await auditing.reconcile():
            pass

    async def member(self):
        return (await backup_plans.members(self.database, [self.web.instance_id]))[self.web.instance_id]

    async def nights(self, count=1):
        for _ in range(count):
            await self.turn_to((await self.member()).due_at_ms)
            await self.work()

    async def doctor(self, check):
        """Return the finding of a function in `services.doctor.backups`."""
        options = {"dsn": "", "authorities": dict, "disk": None, "open_store": self.context.open_store}
        return await check(DoctorContext(database=self.database, world=self.context.world, **options))

    async def answer_commands(self):
        rows = await self.database.query(
            "SELECT c.id, c.node_id, b.backup_id, c.id = b.command_id AS streams FROM commands c"
            " JOIN backups b ON c.id IN (b.command_id, b.verify_command_id) WHERE c.state < 5"
        )
        for command_id, node_id, backup_id, streams in rows:
            if self.shelf.is_down:
                await self.ends(command_id, node_id, reason="upload-failed")
            elif streams:
                await self.ends(command_id, node_id, result=await self.stream(backup_id))
            else:
                damaged_id = await self.verify(backup_id)
                result = messages.InstanceVerifyResult(restored=not damaged_id, damaged_id=damaged_id)
                await self.ends(command_id, node_id, result=result)
        return bool(rows)

    async def verify(self, backup_id):
        return self.first_missing(await backups.lineage(self.database, backup_id))

    def first_missing(self, chain):
        return next(
            (one.backup_id for one in chain if STORE.part_name(one.backup_id, 0, 0) not in self.shelf.files), ""
        )

    async def stream(self, backup_id, volume_ids=()):
        async def signer_of(_name):
            return STORE, Signer(STORE, b"made-up", now_ms=0)

        order = (await backups.get(self.database, backup_id)).order
        manifest = messages.BackupManifest(order=order, incremental=bool(order.parent_id), why_whole=order.why_whole)
        access = BackupSecrets(self.database, keys=self.secrets, signer_of=signer_of)
        ref = f"secret://system.store/{backup_chains.chain_of(manifest)}/recipient"
        if order.recovery_key:
            manifest.recipient = (await access.for_writer(ref, order)).recipient
        content, part_bytes = backup_id.encode() * self.size, backup_chains.PART_BYTES
        file = {"format": "qcow2", "size_bytes": len(content), "sha256": hashlib.sha256(content).digest()}
        for number, (volume_id, disk_bytes) in enumerate(zip(("", *volume_ids), order.disk_bytes, strict=False)):
            for part, offset in enumerate(range(0, len(content), part_bytes)):
                self.shelf.files[STORE.part_name(backup_id, number, part)] = content[offset : offset + part_bytes]
            manifest.files.add(volume_id=volume_id, disk_bytes=disk_bytes, **file)
        if order.with_snapshots:
            manifest.files.add(**file | {"format": backup_chains.SNAPSHOTS})
        return backup_chains.result_of(manifest)

    async def ends(self, command_id, node_id, *, result=None, reason=""):
        state, encoded = (CommandState.FAILED, b"") if reason else (CommandState.SUCCEEDED, result.SerializeToString())
        leaf = certificates.make_node_leaf(
            self.node_ca,
            public_key=self.keys[node_id].public_key(),
            identity=NodeIdentity(trust_domain=self.context.trust_domain, site="default", node_id=node_id),
            serial=bytes(range(1, 17)),
            now_ms=self.now_ms,
        )
        covered = command_update_input(command_id=command_id, state=state, result=encoded)
        signature = signatures.sign(
            self.keys[node_id], covered, chain_der=[leaf.public_bytes(certificates.Encoding.DER)]
        )
        await self.database.query(
            "UPDATE commands SET state = $2, reason = $3, result = $4, update_signature = $5, attestation = 'verified',"
            " finished_at = compute_now() WHERE id = $1",
            *(command_id, int(state), reason, encoded, signature.SerializeToString()),
        )

    async def listed(self):
        """Return the backups of `web` that have a name, the oldest first."""
        found = await backups.of_images(self.database, await self.names())
        return sorted(found.values(), key=lambda one: one.order.asked_at_ms)

    async def scan(self, *, with_key=True):
        """Scan as the command does."""
        calendar = Calendar()
        calendar.at_ms = self.now_ms
        context = dataclasses.replace(self.context, world=dataclasses.replace(self.context.world, clock=calendar))
        options = {"secrets": self.secrets, "after": "", "asked_by": "test"}
        found = await scan.scan(context, STORE, keys={}, **options)
        if with_key and found.sealed_keys:
            keys = {
                chain: pyrage.decrypt(key.encode(), [RECOVERY]).decode() for chain, key in found.sealed_keys.items()
            }
            return await scan.scan(context, STORE, keys=keys, **options)
        return found

    async def copy_database(self):
        """Return a function that puts every row back as it is now, and marks that as `db restore` does."""
        columns = await self.database.query(
            "SELECT relname, string_agg(quote_ident(attname), ', ') FROM pg_class c"
            " JOIN pg_attribute ON attrelid = c.oid"
            " WHERE relnamespace = 'public'::regnamespace AND relkind = 'r' AND attnum > 0 AND NOT attisdropped"
            " AND attgenerated = '' GROUP BY relname"
        )
        await self.database.query("CREATE SCHEMA saved")
        for table, names in columns:
            await self.database.query(f"CREATE TABLE saved.{table} AS SELECT {names} FROM {table}")

        async def put_back():
            async with self.database.transaction() as transaction:
                await transaction.query("SET LOCAL session_replication_role = replica")
                for table, names in columns:
                    await transaction.query(f"DELETE FROM {table}")
                    await transaction.query(
                        f"INSERT INTO {table} ({names}) OVERRIDING SYSTEM VALUE TABLE saved.{table}"
                    )
                await recovery.mark(transaction)

        return put_back

    async def events(self, kind):
        return await self.database.query("SELECT payload FROM outbox WHERE type = $1", kind)
