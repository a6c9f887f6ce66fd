"""What keeps an installation with several gateways from being cut off unnoticed."""

import asyncio

import pytest
from prometheus_client import CollectorRegistry
from typer.testing import CliRunner

from bettercompute.cli import application
from bettercompute.controllers.exported_metrics import FleetMetrics
from bettercompute.controllers.fleet_metrics import FleetMetricsController
from bettercompute.controllers.liveness import LivenessController
from bettercompute.errors import Refused
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.protocol.addresses import is_named
from bettercompute.server.config import validate
from bettercompute.server.host_checks import held_authorities, make_doctor
from bettercompute.server.postgres import require_shared
from bettercompute.services import pki_setup
from bettercompute.services.doctor.finding import Level
from bettercompute.services.gateways import urls_for_nodes
from bettercompute.store import leases
from bettercompute.store.sessions import SessionKey
from bettercompute.system import system_world
from tests.contract.gateway import seed
from tests.contract.gateway.seed import LEASE, OTHER_LEASE


@pytest.fixture
def config(tmp_path):
    return validate({"state_dir": str(tmp_path)}, where="")


@pytest.fixture
def check(config, database, dsn):
    async def run(name, **options):
        doctor = make_doctor(config, database=database, dsn=dsn, signs=False, world=system_world(), **options)
        [result] = await doctor.examine([name])
        return result.finding

    return run


async def connect(database, *names):
    for name in names:
        await seed.add_node(database, name, serial=name.encode().hex())
        await seed.connect_node(database, SessionKey(node_id=name, session_id=name, epoch=1))
    await database.query(
        "UPDATE node_sessions s SET cert_serial = (SELECT serial FROM node_certs WHERE node_id = s.node_id)"
    )
    await database.query("UPDATE nodes SET state = 'connected'")


async def serve_names(database, *names):
    held = leases.HeldCertificates(
        serving_not_after_ms=2**42, serving_ca_sha256=None, node_cas_sha256=(), serving_names=names
    )
    health = leases.Health(wall_ms=0, revocations_age_ms=0, certificates=held)
    await leases.renew(database, name=LEASE.gateway_id, token=LEASE.token, stream_count=0, health=health)
    await database.query("UPDATE leases SET expires_at = compute_now() + interval '1 hour'")


@pytest.mark.parametrize(
    ("url", "name", "named"),
    [
        ("https://GW.example.com.:8443", "gw.example.com", True),
        ("https://gw.example.com", "*.example.com", True),
        ("https://a.gw.example.com", "*.example.com", False),
        ("https://[0:0::1]:1", "::1", True),
        ("https://10.0.0.1", "*.0.0.1", False),
        ("gw", "gw", False),
    ],
)
def test_which_names_cover_an_address(url, name, named):
    assert is_named(url, [name]) is named


async def test_a_name_that_a_live_gateway_advertises_is_dropped_only_on_request(database, dsn, tmp_path):
    file, keys = tmp_path / "config.toml", KeyFolder(tmp_path / "pki")
    file.write_text(f'state_dir = "{tmp_path}"\n[database]\ndsn = "{dsn}"\n')
    pki_setup.initialise(keys, world=system_world())
    pki_setup.issue_gateway(keys, names=["gw", "unused"], world=system_world())
    await seed.add_lease(database, left_s=3600)

    async def issue(*options):
        words = ["pki", "issue-gateway", "--config", str(file), *options]
        return await asyncio.to_thread(CliRunner().invoke, application.app, words)

    assert (await issue("--san", "gw")).exit_code == 0
    before = keys.pem("gateway")
    refused = await issue("--san", "api.internal")
    assert (refused.exit_code != 0, keys.pem("gateway")) == (True, before)
    assert "--san gw --san api.internal, or add --drop-advertised" in " ".join(refused.stderr.split())
    assert (await issue("--san", "api.internal", "--drop-advertised")).exit_code == 0


def test_a_remote_gateway_makes_no_database_of_its_own(tmp_path):
    settings = {"state_dir": str(tmp_path), "gateway": {"services_url": "https://api.internal:8444"}}
    with pytest.raises(Refused, match=r"database\.dsn is not set, but gateway\.services_url is set"):
        require_shared(validate(settings, where=""), has_gateway=True)
    require_shared(validate({**settings, "database": {"dsn": "postgresql://db/fleet"}}, where=""), has_gateway=True)


async def test_doctor_fails_for_a_certificate_without_an_advertised_name(database, check):
    await seed.add_lease(database)
    await serve_names(database, "gw")
    assert (await check("gateways.addresses")).level is Level.OK
    assert (await check("gateways.addresses", gateway_urls=("https://balancer",))).level is Level.FAILED
    await serve_names(database, "api.internal")
    assert "advertises https://gw, but its certificate is for api" in (await check("gateways.addresses")).sentence


async def test_doctor_warns_of_old_daemons_that_lack_a_new_gateway(database, check):
    await seed.add_lease(database, left_s=3600)
    await connect(database, "old", "new")
    await database.query("UPDATE node_certs SET issued_at = compute_now() - interval '1 hour'")
    await database.query("UPDATE node_sessions SET capabilities = '{gateway-list}' WHERE node_id = 'new'")
    await seed.add_lease(database, OTHER_LEASE, left_s=3600)
    await database.query("UPDATE leases SET advertise_url = 'https://two' WHERE name = $1", OTHER_LEASE.gateway_id)
    finding = await check("gateways.addresses")
    assert (finding.level, [node.node_id for node in finding.nodes]) == (Level.WARNING, ["old"])
    assert await urls_for_nodes(database, ("https://two",)) == ("https://two", "https://gw")


async def test_doctor_and_metrics_show_a_fleet_that_is_cut_off(config, database, check):
    await seed.add_lease(database)
    await serve_names(database, "gw")
    await connect(database, "a", "b", "c")
    assert (await check("nodes.connected")).level is Level.OK
    for name, level in (("a", Level.WARNING), ("b", Level.FAILED)):
        await database.query("UPDATE nodes SET state = 'unreachable' WHERE node_id = $1", name)
        assert (await check("nodes.connected")).level is level
    pki_setup.initialise(KeyFolder(config.pki_path), world=system_world())
    registry = CollectorRegistry()
    clock = system_world().clock
    metrics = FleetMetrics(registry, clock=clock)
    await FleetMetricsController(
        database, metrics, clock=clock, holder="w", authorities=lambda: held_authorities(config, signs=True)
    ).reconcile()
    for state, count in (("connected", 1), ("disconnected", 0), ("unreachable", 2)):
        assert registry.get_sample_value("better_compute_nodes", {"state": state}) == count
    for what in ("gateway", "serving-ca", "worker"):
        assert registry.get_sample_value("better_compute_certificate_left_seconds", {"what": what}) > 86_400


async def test_a_drain_counts_the_nodes_that_arrived(database):
    await seed.add_lease(database)
    await connect(database, "moved", "old", "stuck", "stays")
    await leases.request_drain(database, name=LEASE.gateway_id, requested_by="op")
    await database.query("UPDATE node_sessions SET gateway_id = 'other' WHERE node_id = 'moved'")
    await database.query("UPDATE node_sessions SET gateway_id = NULL WHERE node_id IN ('old', 'stuck')")
    await database.query("UPDATE node_sessions SET capabilities = '{gateway-list}' WHERE node_id = 'stuck'")
    await leases.request_drain(database, name=LEASE.gateway_id, requested_by="op")
    assert await leases.arrivals(database, name=LEASE.gateway_id) == leases.Arrivals(
        arrived=1, missing=2, names=["old", "stuck"], old_daemons=["old"]
    )


async def test_a_dead_gateway_without_sessions_is_retired(database):
    await seed.add_lease(database, left_s=-600)
    await seed.add_lease(database, OTHER_LEASE, left_s=-1)
    await LivenessController(database, world=system_world(), holder="w").reconcile()
    assert [lease.name for lease in await leases.list_all(database)] == [OTHER_LEASE.gateway_id]
