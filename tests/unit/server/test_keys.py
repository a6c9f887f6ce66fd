"""Which roles need which files, and what is said when one is missing or wrong."""

from __future__ import annotations

import json
import os
import shlex
from pathlib import Path

import pytest
from structlog.testing import capture_logs
from typer.testing import CliRunner

from bettercompute.cli import application
from bettercompute.errors import Refused
from bettercompute.pki import certificates, keyfiles
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.pki.rotation import Purpose
from bettercompute.server.app import ALL_ROLES, ServerRole, control_plane, needs_service_keys
from bettercompute.server.config import GatewaySection, ServerConfig, validate
from bettercompute.server.host_checks import held_certificates
from bettercompute.server.keys import (
    GATEWAY_FILES,
    SERVING_FILES,
    advertised_url,
    check_installation,
    check_serving_files,
    check_writable,
    ensure_operator_token,
    serving_secrets,
    warn_about_unneeded_keys,
)
from bettercompute.services import rotation_files
from bettercompute.services.pki_setup import initialise, issue_gateway
from tests.unit.server.internal_site import WORLD, Site

REMOTE = GatewaySection(services_url="https://api.internal:8444")


@pytest.fixture
def installation(tmp_path: Path) -> KeyFolder:
    folder = KeyFolder(tmp_path / "keys")
    initialise(folder, world=WORLD)
    issue_gateway(folder, names=["api.internal"], world=WORLD)
    return folder


@pytest.fixture
def bundle(installation: KeyFolder, tmp_path: Path) -> KeyFolder:
    """What `pki issue-gateway --out` writes."""
    out = KeyFolder(tmp_path / "gateway")
    issue_gateway(installation, names=["gw.example.org"], world=WORLD, out=out)
    return out


def check(folder: KeyFolder, *, files: tuple[str, ...] = GATEWAY_FILES, later_ms: int = 0) -> None:
    check_serving_files(folder, files=files, what="a gateway", now_ms=WORLD.clock.now_ms() + later_ms)


@pytest.mark.parametrize(
    ("roles", "remote", "needed"),
    [
        (ALL_ROLES, False, True),
        (ALL_ROLES, True, True),
        ({ServerRole.API}, True, True),
        ({ServerRole.GATEWAY}, False, True),
        ({ServerRole.GATEWAY}, True, False),
        ({ServerRole.GATEWAY, ServerRole.WORKER}, True, False),
        ({ServerRole.WORKER}, False, False),
    ],
)
def test_who_needs_the_service_keys(roles: set[ServerRole], remote: bool, needed: bool) -> None:
    config = ServerConfig(gateway=REMOTE) if remote else ServerConfig()
    assert needs_service_keys(frozenset(roles), config) is needed


def test_a_gateways_bundle_is_all_it_needs_and_no_more(installation: KeyFolder, bundle: KeyFolder) -> None:
    assert sorted(path.name for path in bundle.folder.iterdir()) == sorted(GATEWAY_FILES)
    check(bundle)
    check(installation, files=SERVING_FILES)
    named = certificates.load_certificate(certificates.chain_from_pem(installation.pem("gateway"))[0])
    assert named.serial_number != bundle.certificate("gateway").serial_number, "the folder's own leaf stays"
    with capture_logs() as logs:
        warn_about_unneeded_keys(bundle)
        assert not logs
        warn_about_unneeded_keys(installation)
    assert logs[0]["keys"] == [
        "command-root",
        "join-encryption",
        "join-signing",
        "node-ca",
        "secrets",
        "serving-ca",
        "worker",
    ]


def test_the_command_writes_the_bundle_and_says_where_it_goes(installation: KeyFolder, tmp_path: Path) -> None:
    out = tmp_path / "new" / "bundle"
    command = ["pki", "issue-gateway", "--san", "gw.example.org", "--dir", str(installation.folder), "--out", str(out)]
    ended = CliRunner().invoke(application.app, [*command, "--json"])
    assert ended.exit_code == 0, ended.output
    facts = json.loads(ended.stdout)
    assert (facts["file"], facts["names"]) == (str(out / "gateway.pem"), ["gw.example.org"])
    assert f"copy {out} to the gateway's host" in ended.stderr.replace("\n", " ")
    check(KeyFolder(out))


@pytest.mark.parametrize("name", GATEWAY_FILES)
def test_a_missing_file_is_named_with_the_fix(bundle: KeyFolder, name: str) -> None:
    bundle.path(name).unlink()
    with pytest.raises(Refused) as refused:
        check(bundle)
    assert (
        f"which lacks {name}: where the CAs' keys are, run `better-compute pki issue-gateway" in refused.value.message
    )
    assert str(bundle.folder) in refused.value.message


def test_a_certificate_of_the_previous_ca_serves_until_that_ca_is_retired(bundle: KeyFolder, tmp_path: Path) -> None:
    newer = KeyFolder(tmp_path / "newer")
    initialise(newer, world=WORLD)
    bundle.write_list("serving-ca", newer.pem("serving-ca") + bundle.pem("serving-ca"))
    check(bundle)
    bundle.write_list("serving-ca", newer.pem("serving-ca"))
    with pytest.raises(Refused, match="its chain does not verify"):
        check(bundle)


def test_an_empty_folder_is_one_sentence(tmp_path: Path) -> None:
    with pytest.raises(Refused, match=r"which lacks gateway\.pem, gateway\.key, serving-ca\.pem, node-ca\.pem:"):
        check(KeyFolder(tmp_path / "none"))


def test_wrong_files_are_named(installation: KeyFolder, bundle: KeyFolder) -> None:
    def refused(*, later_ms: int = 0) -> str:
        with pytest.raises(Refused) as caught:
            check(bundle, later_ms=later_ms)
        return caught.value.message

    expired = refused(later_ms=91 * certificates.DAY_MS)
    assert (
        "gateway.pem cannot be used with the serving-ca.pem beside it: the certificate is refused: it expired"
        in expired
    )
    assert "issue a new one for gw.example.org" in expired
    good = {name: bundle.path(name).read_bytes() for name in GATEWAY_FILES}
    for name, wrong, why in (
        ("gateway.key", installation.path("gateway.key").read_bytes(), "it is not the key of gateway.pem"),
        ("gateway.pem", b"nothing", "it does not contain a PEM certificate"),
        ("serving-ca.pem", good["node-ca.pem"], "its chain does not verify"),
        ("node-ca.pem", b"", "node-ca.pem cannot be used: it does not contain a PEM certificate"),
    ):
        bundle.path(name).write_bytes(wrong)
        assert why in refused()
        bundle.path(name).write_bytes(good[name])
    check(bundle)


def test_a_leaf_that_may_call_nobody_is_named(tmp_path: Path) -> None:
    """A leaf for servers only, as another program may make."""
    site, folder = Site(), KeyFolder(tmp_path)
    node = site.node(site.serving_ca)
    for name, content in (("gateway.pem", node.certificate_chain_pem), ("gateway.key", node.private_key_pem)):
        folder.path(name).write_bytes(content)
    folder.write_certificate(keyfiles.SERVING_CA, site.serving_ca.certificate)
    with pytest.raises(Refused, match="its extended key usage is not exactly that of a server certificate"):
        check(folder, files=SERVING_FILES)


async def test_a_process_says_what_is_missing_before_it_starts_anything(tmp_path: Path, bundle: KeyFolder) -> None:
    nowhere = "postgresql:///none?host=/nonexistent"
    for values, roles, says in (
        (
            {"gateway": {"services_url": "https://api:1"}},
            {ServerRole.GATEWAY},
            "a gateway with services_url needs gateway.pem",
        ),
        ({"internal": {"host": "127.0.0.1"}}, {ServerRole.API}, "the internal listener needs gateway.pem"),
    ):
        config = validate({"state_dir": str(tmp_path / "empty"), **values}, where="tests")
        with pytest.raises(Refused, match=says):
            async with control_plane(config, dsn=nowhere, roles=frozenset(roles), world=WORLD):
                raise AssertionError("it started")


def test_what_nodes_dial_is_not_guessed_from_the_services_certificate(installation: KeyFolder) -> None:
    config = validate({"internal": {"host": "127.0.0.1"}}, where="")
    assert advertised_url(config, installation, gateway_is_here=True) == "https://api.internal:8443"
    with pytest.raises(Refused, match=r"gateway\.advertise_url is empty, and the gateways run elsewhere"):
        advertised_url(config, installation, gateway_is_here=False)
    told = validate({"internal": {"host": "x"}, "gateway": {"advertise_url": "https://gw:1"}}, where="")
    assert advertised_url(told, installation, gateway_is_here=False) == "https://gw:1"


def test_an_address_that_no_node_can_dial_is_refused_with_the_key_to_set(installation: KeyFolder) -> None:
    issue_gateway(installation, names=["*.example.org"], world=WORLD)
    with pytest.raises(Refused, match=r"\*\.example\.org, and nodes cannot dial that: set gateway\.advertise_url"):
        advertised_url(validate({}, where=""), installation, gateway_is_here=True)
    issue_gateway(installation, names=["*.example.org", "gw.example.org"], world=WORLD)
    assert advertised_url(validate({}, where=""), installation, gateway_is_here=True) == "https://gw.example.org:8443"
    mistyped = validate({"gateway": {"advertise_url": "gw:8443"}}, where="")
    with pytest.raises(Refused, match=r"^gateway\.advertise_url: 'gw:8443' is not a gateway URL: write https://"):
        advertised_url(mistyped, installation, gateway_is_here=True)


def test_what_a_gateway_says_of_its_certificates_follows_its_files(installation: KeyFolder) -> None:
    held = held_certificates(serving_secrets(installation))
    first = held()
    assert first is not None
    node_ca, serving_ca = installation.certificate(keyfiles.NODE_CA), installation.certificate(keyfiles.SERVING_CA)
    assert first.node_cas_sha256 == (certificates.spki_sha256(node_ca),)
    assert first.serving_ca_sha256 == certificates.spki_sha256(serving_ca)
    new = rotation_files.prepare(installation, Purpose.NODE_CA, world=WORLD)
    second = held()
    assert second is not None
    assert second.node_cas_sha256 == (*first.node_cas_sha256, new.key_sha256)
    installation.path(keyfiles.NODE_CA + ".pem").write_text("torn")
    assert held() is None, "what it does not know it does not say"


def test_the_first_start_names_the_one_next_command(tmp_path: Path) -> None:
    """As an operator takes the steps: each refusal, obeyed, leads to the next one, with the configuration given."""
    config = tmp_path / "my config.toml"
    config.write_text(f'state_dir = "{tmp_path}/state"\n')
    run = CliRunner().invoke

    def command(output: str) -> list[str]:
        said = output.partition("`better-compute ")[2].partition("`")[0] or output.partition("better-compute ")[2]
        return shlex.split(said.split("\n")[0])

    asked: list[list[str]] = []
    for wrong in (["serve", "--config", str(config)], ["pki", "issue-gateway", "--san", "x", "--config", str(config)]):
        refused = run(application.app, wrong)
        assert refused.exit_code == 2
        assert not (tmp_path / "state").exists()
        asked.append(command(refused.stderr))
    assert asked == [["pki", "init", "--config", str(config)]] * 2
    made = run(application.app, asked[0])
    assert made.exit_code == 0, made.output
    refused = run(application.app, ["serve", "--config", str(config)])
    assert refused.exit_code == 2
    assert not (tmp_path / "state" / "postgres").exists()
    assert command(refused.stderr) == command(made.stderr), "what `pki init` says is next"
    issued = run(application.app, command(refused.stderr))
    assert issued.exit_code == 0, issued.output
    assert command(issued.stderr) == ["serve", "--config", str(config)]
    check_installation(KeyFolder(tmp_path / "state" / "pki"), with_gateway=True, options="")


def test_wrong_keys_are_refused_with_the_fix(installation: KeyFolder, tmp_path: Path) -> None:
    def refused() -> str:
        with pytest.raises(Refused) as caught:
            check_installation(installation, with_gateway=True, options=" --config c")
        return caught.value.message

    other = KeyFolder(tmp_path / "other")
    initialise(other, world=WORLD)
    issue_gateway(other, names=["gw.example.org", "::1"], world=WORLD)
    own = {name: installation.path(name).read_bytes() for name in ("gateway.pem", "gateway.key", "node-ca.key")}
    for name in ("gateway.pem", "gateway.key"):
        installation.path(name).write_bytes(other.path(name).read_bytes())
    assert "run `better-compute pki issue-gateway --san gw.example.org --san ::1 --config c`" in refused()
    for name in ("gateway.pem", "gateway.key"):
        installation.path(name).write_bytes(own[name])
    installation.path("node-ca.key").unlink()
    assert "lacks node-ca.key: restore them from your backup" in refused()
    installation.path("node-ca.key").write_bytes(own["node-ca.key"])
    for name in ("serving-ca.key", "command-root.key"):
        installation.path(name).unlink()
    check_installation(installation, with_gateway=True, options="")


async def test_the_first_token_is_saved_although_the_state_folder_is_missing(database, tmp_path):
    state_dir = tmp_path / "not" / "yet"
    token = await ensure_operator_token(database, state_dir=state_dir, world=WORLD)
    assert (state_dir / "operator-token").read_text() == f"{token}\n"


def test_a_folder_of_another_user_says_whose_it_is(installation: KeyFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    allowed = os.access
    monkeypatch.setattr(os, "access", lambda path, mode: Path(path).name != "node-ca.key" and allowed(path, mode))
    with pytest.raises(Refused, match=r"node-ca\.key belongs to .*, and .* cannot read it: run this as its owner, or"):
        check_installation(installation, with_gateway=True, options="")


def test_a_folder_that_this_user_cannot_make_is_told_with_the_way_out(tmp_path, monkeypatch):
    check_writable(tmp_path / "state" / "pki")
    access = os.access
    monkeypatch.setattr(os, "access", lambda path, mode: mode == os.F_OK and access(path, mode))
    with pytest.raises(Refused, match=f"may not write to {tmp_path}, where .* --config"):
        check_installation(KeyFolder(tmp_path / "state" / "pki"), with_gateway=True, options="")


def test_renewal_keeps_the_names_and_warns_of_a_dropped_one(installation: KeyFolder, tmp_path: Path) -> None:
    out = tmp_path / "renewed"

    def issue(*options):
        folders = ["--dir", str(installation.folder), "--out", str(out)]
        return CliRunner().invoke(application.app, ["pki", "issue-gateway", *folders, *options])

    first = issue()
    assert (first.exit_code, "--san is missing" in first.stderr) == (2, True)
    assert issue("--san", "gw.example.org", "--san", "::1").exit_code == 0
    renewed = issue()
    assert "gw.example.org, ::1" in renewed.stdout
    assert "warning" not in renewed.stderr
    warned = issue("--san", "new.example.org", "--san", "::1")
    assert "with --san gw.example.org --san ::1 --san new.example.org\n" in warned.stderr
    (out / "gateway.pem").write_text("damaged")
    assert issue("--san", "gw.example.org").exit_code == 0


def test_a_damaged_serving_ca_is_refused_with_its_path(installation):
    installation.path("serving-ca.pem").write_text("damaged")
    with pytest.raises(Refused, match=r"serving-ca\.pem cannot be used"):
        check_installation(installation, with_gateway=True, options="")


def test_a_gateway_certificate_without_names_is_refused_with_the_fix(installation):
    installation.write_authority("gateway", certificates.make_serving_ca(serial=bytes(16), now_ms=WORLD.clock.now_ms()))
    with pytest.raises(Refused, match="issue-gateway --san NAME"):
        check_installation(installation, with_gateway=True, options="")
    with pytest.raises(Refused, match="issue a new one for the name that nodes dial"):
        check(installation)
