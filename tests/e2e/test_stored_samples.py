"""The samples of what releases store open whole. No test needs the git history, a valid certificate or the date."""

import asyncio
import json
import tarfile
from unittest import mock

import pytest

from bettercompute.daemon.devices import records as device_records
from bettercompute.daemon.devices import rules
from bettercompute.daemon.instances.files import pretended_ports
from bettercompute.daemon.instances.ports import Seed
from bettercompute.daemon.instances.records import FileRecords
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.protocol import messages
from bettercompute.server import backup_file
from bettercompute.server.dev_store import dev_store
from bettercompute.services.instances import metering
from bettercompute.services.secrets.sealing import SecretKeyFile
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.store import bookings, customers, dumps, images, instances, intervals, ledger, machines, migrations
from bettercompute.store.database import Database
from tests.e2e.in_process import WORLD
from tests.released import history, samples
from tests.unit.server.test_backup import ask, configured, restore

LOOPBACK = LogsSettings(allow_http=True, allow_networks=("127.0.0.1/32",))


@pytest.fixture(params=samples.RELEASES)
def sample(request, tmp_path):
    with tarfile.open(history.HERE / f"{request.param}.tar.gz") as files:
        files.extractall(tmp_path, filter="data")
    return tmp_path


@pytest.fixture
def sold(sample):
    return {area: one for area, [one] in json.loads((sample / "sold.json").read_bytes()).items()}


@pytest.fixture
def restored(sample, empty_dsn):
    config = configured(sample / "plane", empty_dsn)
    restore(config, sample / "fleet.backup")
    return config


@pytest.fixture
async def database(restored):
    opened = await Database.open(restored.database.dsn, dice=WORLD.dice, application_name="tests")
    yield opened
    await opened.close()


def test_migrations_keep_every_value(sample, empty_dsn):
    with backup_file.open_backup(sample / "fleet.backup") as backup, backup.stream(backup_file.DATABASE) as dump:
        facts = asyncio.run(dumps.inspect(empty_dsn))
        dumps.load(empty_dsn, dump, dumped_by=backup.manifest["postgresql"], into=facts)
    tables = ask(
        empty_dsn,
        "SELECT table_name, string_agg(quote_ident(column_name), ',') FROM information_schema.columns"
        " WHERE table_schema = 'public' GROUP BY 1",
    )

    def values():
        return {
            (name, *row)
            for name, columns in tables
            for row in ask(empty_dsn, f"SELECT ROW({columns})::text FROM {name}")
        }

    before = values()
    assert {table for table, _ in before} >= {*samples.LASTING, "secrets", "store_files", "usage", "workflows"}
    asyncio.run(migrations.migrate(empty_dsn))
    assert asyncio.run(migrations.status(empty_dsn)).pending == ()
    assert not before - values()


async def test_a_machine_has_its_tenant_and_the_password_of_its_bmc(sample, restored, database):
    machine = await machines.get(database, name="machine-1")
    secrets = SecretStore(SecretKeyFile(KeyFolder(restored.pki_path)))
    password = await secrets.value(database, name=machine.bmc_password_ref.removeprefix("secret://"))
    assert (machine.tenant, password) == ("acme", (sample / "bmc-password").read_bytes())


async def test_database_and_host_agree_on_the_guest_and_the_booked_gpus(sample, sold, database):
    entry = (await instances.get(database, sold["instances"]["instance_id"])).entry
    records = FileRecords(sample / "instances")
    assert await records.allocation_ids() == [entry.allocation_id]
    record = await records.read(entry.allocation_id)
    record.entry.made = record.made  # the control plane copies this from the report into its entry
    assert (record.entry, record.made, record.phase) == (entry, True, "up")
    assert await records.secret(entry.allocation_id, entry.user_data_ref) == samples.USER_DATA.encode()
    ports = pretended_ports(sample / "instances", clock=WORLD.clock, boot_id="later", downloads=lambda: LOOPBACK)
    _root, volume = await ports.disks.prepare(entry, Seed())
    assert volume.path.read_text() == samples.WRITTEN

    [booking] = await bookings.get_many(database, [sold["bookings"]["booking_id"]])
    [allocation] = sold["bookings"]["allocations"]
    documents = await device_records.FileRecords(sample / "devices").read_all()
    gpus = rules.decode(documents[allocation["allocation_id"]])
    assert (list(gpus.held), gpus.active) == (allocation["device_ids"], True)
    assert (gpus.entry.owner, booking.owner, booking.state) == ("acme", "acme", "active")


async def test_the_ledger_counts_what_was_sold_from_the_upgrade_on(sample, sold, database):
    await database.retrying(metering.catch_up)
    began_at_ms = (await ledger.state(database)).began_at_ms
    found = await intervals.unsettled(database, owner="acme", after="", page_size=10)
    assert {(one.name, one.meter.kind) for one in found} == {
        *(("web", kind) for kind in ("instance", "volume", "backup")),
        ("machine-1", "machine"),
    }
    assert all(one.since_ms >= began_at_ms and one.until_ms is None for one in found)
    held = await customers.holding(database, "acme")
    assert (held.instances, held.vcpus, held.backups) == (1, 1, 1)
    assert held.gpus == len(sold["bookings"]["allocations"][0]["device_ids"])


async def test_a_clone_is_made_from_the_backup(sample, database):
    ports = pretended_ports(sample / "other-host", clock=WORLD.clock, boot_id="later", downloads=lambda: LOOPBACK)
    async with dev_store(sample) as section:
        image = (await images.get(database, "nightly")).in_store(section.store)
        clone = messages.InstanceSpec(allocation_id="clone", image=image.message, volumes=image.volumes)
        await ports.disks.fetch(clone, mock.AsyncMock(return_value=b""))
    root, volume = await ports.disks.prepare(clone, Seed())
    assert "web has booted" in root.path.read_text()
    assert volume.path.read_text() == samples.WRITTEN
