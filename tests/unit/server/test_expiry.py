"""Years pass for a key folder: what renews itself, what `pki renew` does, and who notices the rest."""

import shutil
import subprocess
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from bettercompute.cli.application import app
from bettercompute.controllers.node_spec import NodeSpecController
from bettercompute.errors import Refused, Unavailable
from bettercompute.pki import certificates, intent, trust
from bettercompute.pki.certificates import DAY_MS, Use
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.pki.rotation import Purpose
from bettercompute.protocol import messages
from bettercompute.server.app import ALL_ROLES, control_plane
from bettercompute.server.certificate_renewal import renew
from bettercompute.server.config import validate
from bettercompute.server.config_check import check_keys
from bettercompute.server.host_checks import make_doctor
from bettercompute.server.keys import worker_signing
from bettercompute.services import pki_setup, rotation_files
from bettercompute.services.context import ServiceContext
from bettercompute.services.installation import Installation, publish_renewed, publish_trust, required_trust
from bettercompute.services.keys import load_service_keys
from bettercompute.services.signed_specs import verified_spec
from bettercompute.services.specs import set_spec
from bettercompute.system import system_world
from bettercompute.testing import postgres
from tests.contract.gateway import seed
from tests.polling import poll_async

WORLD = system_world()
INSTALLATION = Installation(trust_domain="bc.local", gateway_urls=("https://gw",), command_signing=True)
SPEC = messages.NodeSpec(daemon=messages.DaemonSection(log_level="debug"))


def on_day(day):
    """Return a world whose `clock.day` can be set."""
    clock = SimpleNamespace(day=day)
    clock.now_ms = lambda: WORLD.clock.now_ms() + clock.day * DAY_MS
    clock.monotonic_ms = clock.now_ms
    return replace(WORLD, clock=clock)


def installed(state_dir, *, day=0):
    folder = KeyFolder(state_dir / "pki")
    pki_setup.initialise(folder, world=on_day(day))
    pki_setup.issue_gateway(folder, names=["127.0.0.1"], world=on_day(day))
    return folder


def configuration(state_dir, **sections):
    return validate({"state_dir": str(state_dir), **sections}, where="")


def contents(folder, pattern="*"):
    return {path.name: path.read_bytes() for path in folder.folder.glob(pattern)}


async def publish_spec(database, node_id, *, signing):
    await seed.add_node(database, node_id)
    context = ServiceContext(database=database, world=WORLD, trust_domain="bc.local", signing=signing)
    await set_spec(context, node_id=node_id, edit=lambda _: SPEC, issued_by="ops")


async def test_a_process_that_never_restarts_signs_for_twelve_years(tmp_path, database):
    folder, world = installed(tmp_path), on_day(0)
    first_keys, private_keys = load_service_keys(folder), contents(folder, "*.key")
    await publish_trust(database, keys=first_keys, installation=INSTALLATION, world=world)
    signing = worker_signing(folder, world=world)
    await publish_spec(database, "n1", signing=signing)
    for day in range(0, 12 * 365, 73):
        world.clock.day = day
        renew(folder, world=world)
        for keys in (load_service_keys(folder), first_keys):  # a second server, whose copy is never renewed
            await publish_renewed(database, keys=keys, installation=INSTALLATION, world=world)
        bundle = await required_trust(database)
        body = messages.CommandBody(kind="inventory.refresh", issued_at_ms=world.clock.now_ms())
        command = messages.Command(body=body.SerializeToString())
        command.signature.ParseFromString((await signing.signer(database)).sign_command(command.body))
        delivered_ms, roots = body.issued_at_ms + 7 * DAY_MS, trust.read_own(bundle.signed_bundle).content.command_roots
        intent.check_command(command, body, roots=roots, now_ms=delivered_ms)
        chain_der = certificates.chain_from_pem(folder.pem("gateway"))
        certificates.verify_chain(
            chain_der, roots=folder.certificates("serving-ca"), use=Use.SERVER, now_ms=delivered_ms
        )
    assert await verified_spec(database, node_id="n1", now_ms=world.clock.now_ms()) == SPEC
    assert bundle.version == 2
    assert contents(folder, "*.key") == private_keys


async def test_a_server_starts_on_day_366_and_records_its_uptime(tmp_path, dsn, database):
    folder = installed(tmp_path, day=-366)
    gateway = {"host": "127.0.0.1", "port": 0, "advertise_url": "https://127.0.0.1:8443"}
    config, before = configuration(tmp_path, api={"port": 0}, gateway=gateway), contents(folder)
    check_keys(config, roles=ALL_ROLES, world=WORLD)
    assert contents(folder) == before
    async with control_plane(config, dsn=dsn, roles=ALL_ROLES, world=WORLD):
        await poll_async(lambda: database.query("SELECT since FROM uptime"), timeout_s=150)


@pytest.mark.parametrize(
    ("day", "offline", "fix"),
    [(-366, "command-root.key", "pki renew"), (-91, "serving-ca.key", "pki issue-gateway"), (-3651, None, "pki ")],
)
def test_what_a_start_cannot_renew_fails_the_check_until_it_is_renewed_by_hand(tmp_path, day, offline, fix):
    folder, config = installed(tmp_path, day=day), configuration(tmp_path, internal={"host": "127.0.0.1"})
    safe = shutil.copytree(folder.folder, tmp_path / "safe")
    if offline:
        folder.remove(offline)
    with pytest.raises(Refused, match=f"expired.*{fix}"):
        check_keys(config, roles=ALL_ROLES, world=WORLD)
    if offline:
        assert CliRunner().invoke(app, ["pki", "renew", "--dir", str(folder.folder)]).exit_code == 2
    assert CliRunner().invoke(app, ["pki", "renew", "--dir", str(safe)]).exit_code == 0
    for path in safe.glob("*.pem"):
        shutil.copy(path, folder.folder)
    check_keys(config, roles=ALL_ROLES, world=WORLD)


def test_nothing_is_signed_with_an_expired_certificate_and_a_new_one_needs_no_restart(tmp_path):
    folder, world = installed(tmp_path), on_day(0)
    signing, root = worker_signing(folder, world=world), certificates.spki_sha256(folder.certificate("command-root"))
    first, pem = signing.held(root), folder.pem("worker")
    world.clock.day = 1
    folder.write_list("worker", pem[:100])
    assert signing.held(root) is first
    folder.write_list("worker", pem)
    world.clock.day = 366
    with pytest.raises(Unavailable, match="pki renew"):
        signing.held(root)
    renew(folder, world=world)
    assert signing.held(root).chain_der != first.chain_der


def test_an_unfinished_rotation_is_renewed_too_and_one_damaged_file_stops_no_other(tmp_path):
    folder = installed(tmp_path)
    for purpose in (Purpose.COMMAND_ROOT, Purpose.NODE_CA):
        rotation_files.prepare(folder, purpose, world=WORLD)
    folder.write_list("worker", b"damaged")
    outcomes = renew(folder, world=on_day(3000))
    assert [stem for stem, outcome in outcomes.items() if isinstance(outcome, Refused)] == ["worker"]
    assert {"worker-next", "node-ca", "node-ca-next", "gateway"} <= outcomes.keys()
    assert len(folder.certificates("node-ca")) == 2


async def test_only_a_spec_that_was_signed_after_the_expiry_is_signed_again(tmp_path, database):
    folder = installed(tmp_path, day=-400)
    await publish_trust(database, keys=load_service_keys(folder), installation=INSTALLATION, world=WORLD)
    for node_id, day in (("early", -300), ("late", 0)):
        await postgres.move_clock(database, offset_ms=day * DAY_MS)
        await publish_spec(database, node_id, signing=worker_signing(folder, world=on_day(-400)))
    with pytest.raises(Refused, match="expired"):
        await verified_spec(database, node_id="late", now_ms=WORLD.clock.now_ms())
    renew(folder, world=WORLD)
    await NodeSpecController(database, world=WORLD, signing=worker_signing(folder, world=WORLD)).reconcile()
    for node_id in ("early", "late"):
        assert await verified_spec(database, node_id=node_id, now_ms=WORLD.clock.now_ms()) == SPEC
    assert [row[0] for row in await database.query("SELECT spec_generation FROM nodes ORDER BY node_id")] == [1, 2]


async def test_doctor_names_the_certificate_that_expires_first_and_its_fix(tmp_path, dsn, database):
    installed(tmp_path)
    web = installed(tmp_path / "web", day=-80)
    api = {"certificate": str(web.path("gateway.pem")), "key": str(web.path("gateway.key"))}
    for sections, name, fix in (({}, "worker", ""), ({"api": api}, "api.certificate", "get a new certificate")):
        doctor = make_doctor(configuration(tmp_path, **sections), database=database, dsn=dsn, signs=True, world=WORLD)
        [result] = await doctor.examine(["pki.authorities"])
        assert result.finding.sentence.startswith(f"{name} is valid for another")
        assert result.finding.cure.partition(" from")[0] == fix


@pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not installed")
async def test_doctor_warns_before_the_certificates_of_etcd_and_patroni_expire(tmp_path, dsn, database):
    def run(*command):
        subprocess.run(command, cwd=tmp_path, check=True, capture_output=True)

    script = Path(__file__).parents[3] / "docs/examples/high-availability/make-certificates"
    run(script)
    shutil.copytree(tmp_path / "tls", tmp_path / "old")
    run(script)
    for trusted, shown in (("old/db2", "tls"), ("tls/db2", "old"), ("old", "tls")):  # halfway through a renewal
        run("openssl", "verify", "-x509_strict", "-CAfile", f"{trusted}/ca.pem", f"{shown}/db1/machine.pem")
    config = configuration(tmp_path, database={"dsn": f"host=127.0.0.1 sslrootcert={tmp_path}/tls/server1/ca.pem"})
    [result] = await make_doctor(config, database=database, dsn=dsn, world=on_day(650)).examine(["pki.authorities"])
    assert "etcd and Patroni" in result.finding.cure
