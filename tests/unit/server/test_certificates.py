"""The server's own certificates: the operator's pair for the API, and the gateway's, which it renews."""

import asyncio
import ssl
from codecs import BOM_UTF8
from dataclasses import replace
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization

from bettercompute.api_access import connection
from bettercompute.cli.client import ApiClient
from bettercompute.errors import Refused
from bettercompute.pki import certificates
from bettercompute.pki.certificates import names_of
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.server.app import ServerRole, control_plane
from bettercompute.server.certificate_renewal import CertificateRenewalController
from bettercompute.server.config import validate
from bettercompute.server.web_tls import configured_tls
from bettercompute.services import pki_setup
from bettercompute.system import system_world

WORLD = system_world()
NAMES = ("gw.example.com", "127.0.0.1", "*.gw.example.com")


def on_day(day):
    now_ms = WORLD.clock.now_ms() + day * 86_400_000
    return replace(WORLD, clock=SimpleNamespace(now_ms=lambda: now_ms))


def key_folder(path, *, day=0):
    folder = KeyFolder(path)
    pki_setup.initialise(folder, world=on_day(day))
    pki_setup.issue_gateway(folder, names=NAMES, world=on_day(day))
    return folder


def serial(folder):
    return folder.authority("gateway").certificate.serial_number


async def served_serial(url, *, ca_file):
    context = ssl.create_default_context(cafile=ca_file)
    _, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]), ssl=context)
    der = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.transport.abort()
    return x509.load_der_x509_certificate(der).serial_number


def get(address, path, **options):
    client = ApiClient(address=address, **options)
    try:
        return client.get(path)
    finally:
        client.close()


async def test_a_server_that_was_off_for_100_days_starts_and_follows_the_api_s_files(tmp_path, dsn, monkeypatch):
    own, web = key_folder(tmp_path / "pki", day=-100), key_folder(tmp_path / "web")
    certificate, key, ca_file = tmp_path / "api.pem", tmp_path / "api.key", web.path("serving-ca.pem")
    certificate.write_bytes(web.pem("gateway"))
    key.write_bytes(BOM_UTF8 + web.read_file("gateway.key").replace(b"\n", b"\r\n"))
    values = {
        "state_dir": str(tmp_path),
        "api": {"port": 0, "certificate": str(certificate), "key": str(key)},
        "internal": {"host": "127.0.0.1", "port": 0},  # refuses to start with an expired certificate
        "gateway": {"advertise_url": "https://gw.example.com:8443"},
    }
    roles = frozenset({ServerRole.API})
    async with control_plane(validate(values, where=""), dsn=dsn, roles=roles, world=WORLD) as running:
        assert certificates.not_after_ms(own.certificate("gateway")) > on_day(89).clock.now_ms()
        url, token = running.api_url, running.operator_token
        assert (await asyncio.to_thread(get, url, "/v1/nodes", token=token, ca_file=ca_file))["items"] == []
        monkeypatch.setattr(connection, "API_PORT", int(url.rpartition(":")[2]))
        with pytest.raises(Refused, match="begin its address with https://"):
            await asyncio.to_thread(get, url.replace("https", "http"), "/v1/nodes", token=token)

        first = serial(web)
        pki_setup.issue_gateway(web, names=NAMES, world=WORLD)
        for half_written in (b"", web.pem("gateway")[:300], web.pem("gateway")):
            certificate.write_bytes(half_written)
            assert await served_serial(url, ca_file=ca_file) == first
        key.unlink()
        assert await served_serial(url, ca_file=ca_file) == first
        key.write_bytes(web.read_file("gateway.key"))
        assert await served_serial(url, ca_file=ca_file) == serial(web) != first


def test_a_pair_that_cannot_be_used_is_refused_with_the_cause(tmp_path):
    web = key_folder(tmp_path / "web")
    encryption = serialization.BestAvailableEncryption(b"secret")
    locked = web.key("gateway").private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption)
    web.write_file("locked.key", locked)
    for key, cause in {
        "locked.key": "has a passphrase",
        "worker.key": "does not belong to the first certificate",
        "missing.key": "missing.key: No such file",
        "worker.pem": "is not PEM",
    }.items():
        with pytest.raises(Refused, match=cause):
            configured_tls("api", certificate=str(web.path("gateway.pem")), key=str(web.path(key)))
    with pytest.raises(Refused, match="go together"):
        validate({"api": {"certificate": "api.pem"}}, where="")


@pytest.mark.parametrize(("day", "renews"), [(59, False), (61, True), (200, True), (-1, False), (36_500, False)])
async def test_the_gateway_s_certificate_is_renewed_at_two_thirds_of_its_life(tmp_path, day, renews):
    folder = key_folder(tmp_path / "pki")
    before, world = serial(folder), on_day(day)
    await CertificateRenewalController(folder, world=world).reconcile()
    assert (serial(folder) != before) == renews
    assert names_of(folder.certificate("gateway")) == NAMES
    if renews:
        chain, roots = certificates.chain_from_pem(folder.pem("gateway")), folder.certificates("serving-ca")
        assert len(chain) == 2, "nodes look for the pinned CA in the chain"
        certificates.verify_chain(chain, roots=roots, use=certificates.Use.SERVER, now_ms=world.clock.now_ms())


async def test_a_certificate_from_a_clock_that_was_ahead_is_replaced(tmp_path):
    folder = key_folder(tmp_path / "pki")
    for day in (400, 0):
        await CertificateRenewalController(folder, world=on_day(day)).reconcile()
    assert certificates.not_before_ms(folder.certificate("gateway")) < WORLD.clock.now_ms()


async def test_of_several_renewers_one_writes_and_none_without_the_ca_s_key(tmp_path, monkeypatch):
    folder, written = key_folder(tmp_path / "pki"), []
    write = folder.write_list
    monkeypatch.setattr(folder, "write_list", lambda name, pem: (write(name, pem), written.append(name)))
    await asyncio.gather(*(CertificateRenewalController(folder, world=on_day(61)).reconcile() for _ in range(6)))
    folder.remove("serving-ca.key")
    await CertificateRenewalController(folder, world=on_day(200)).reconcile()
    assert written == ["gateway"]
