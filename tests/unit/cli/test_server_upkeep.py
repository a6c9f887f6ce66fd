"""What an administrator relies on at the server: nightly backups, the service's password, the local token."""

import os
import random
import re
import socket
import tempfile
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import pytest
from typer.testing import CliRunner

from bettercompute.api_access import local_server, profile
from bettercompute.cli import backup_timer, links, units
from bettercompute.cli.application import app
from bettercompute.cli.client import ApiClient
from bettercompute.cli.service_environment import adopt_database_variables, database_variables
from bettercompute.errors import Refused
from bettercompute.server import advertised_names, backup_series
from bettercompute.text import files
from tests.contract.transport.authority import Authority
from tests.unit.cli.listeners import listening


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path)})
    monkeypatch.setattr(units, "compile_byte_code", lambda: None)
    (tmp_path / ".config/better-compute").mkdir(parents=True)
    return tmp_path


def install_units(*options):
    result = CliRunner().invoke(app, ["install-units", "--user", *options])
    assert result.exit_code == 0, result.output
    return " ".join(result.output.split())


def test_the_timer_is_added_to_the_units_of_roles_and_is_no_server(home):
    install_units("--role", "api")
    said = install_units("--backups", str(home / "my backups"))
    assert "enable --now better-compute-backup.timer" in said
    assert "A restore also needs" in said
    assert "pki init" not in said
    folder = home / ".config/systemd/user"
    assert not (folder / "better-compute.service").exists()
    service = (folder / "better-compute-backup.service").read_text()
    assert f'db backup --keep 14 "{home}/my backups" --config ' in service
    assert re.findall(r"^(?:Type|Restart|WantedBy)=.*", service, re.MULTILINE) == ["Type=oneshot"]
    assert (home / "my backups").stat().st_mode & 0o777 == 0o700
    assert units.start_command("better-compute", None).endswith("enable --now better-compute-api")


@pytest.fixture
def open_folder():
    """A folder that other users can enter, unlike `tmp_path`."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.mark.parametrize("user", ["nobody", "not-created-yet"])
def test_a_folder_that_the_service_could_not_write_to_is_refused(open_folder, user):
    (open_folder / "file").touch()
    (open_folder / "closed").mkdir()
    (open_folder / "closed").chmod(0o770)
    (open_folder / "link").symlink_to("closed/inner")
    for name, cause in {
        ".": "name a new folder",
        "closed": "cannot write there",
        "closed/a/b": r"chmod o\+x \S+/closed`",
        "link/a": r"chmod o\+x \S+/closed`",
        "file": "it is a file",
        "file/a": "file is a file",
        "a\nb": "control character",
        "/home/backups": "below /home",
    }.items():
        with pytest.raises(Refused, match=cause):
            backup_timer.check_folder(open_folder / name, user=user)


def test_a_strict_umask_does_not_shut_the_service_out_of_new_folders(open_folder):
    before = os.umask(0o027)
    try:
        units.make_folders(open_folder / "srv/backups")
    finally:
        os.umask(before)
    assert [path.stat().st_mode & 0o777 for path in open_folder.rglob("*")] == [0o755] * 2
    backup_timer.check_folder(open_folder / "srv/backups/fleet", user="nobody")


def test_only_the_oldest_backups_of_the_series_are_removed(tmp_path):
    series = [backup_series.next_file(tmp_path, now_ms=day * 86_400_000) for day in range(17)]
    own = tmp_path / "before-the-upgrade.backup"
    for path in (*series, own):
        path.touch()
    backup_series.prune(series[-1], keep=14)
    assert set(tmp_path.iterdir()) == {*series[3:], own}
    backup_series.prune(series[3], keep=2)  # the clock was set back
    assert set(tmp_path.iterdir()) == {series[3], series[-1], own}


def test_db_commands_take_the_service_s_password_unless_one_is_set(home):
    (home / "environment").write_text("#PGHOST=no\nPATH=/no\r\nPGUSER=service\n PGPASSWORD = a#b c \r\n")
    os.environ["PGUSER"] = "mine"
    adopt_database_variables(home / "config.toml")
    assert [os.environ.get(name) for name in ("PGUSER", "PGPASSWORD", "PGHOST", "PATH")] == [
        "mine",
        "a#b c",
        None,
        None,
    ]


def test_the_check_of_a_gateway_s_names_has_the_service_s_password(home, monkeypatch):
    (home / "environment").write_text("PGPASSWORD=secret\n")
    (home / "config.toml").write_text(f'state_dir = "{home}"')
    seen = []
    monkeypatch.setattr(
        advertised_names, "refuse_dropping_advertised", lambda *_, **__: seen.append(os.environ.get("PGPASSWORD"))
    )
    for words in ("init", "issue-gateway --san old", "issue-gateway --san new"):
        CliRunner().invoke(app, ["pki", *words.split(), "--config", str(home / "config.toml")])
    assert seen == ["secret"]


def test_any_password_survives_each_way_of_quoting():
    dice = random.Random(1)
    for _ in range(300):
        password = "".join(dice.choices("a\\\"'$` #=é", k=dice.randrange(8))) + "z"
        forms = ['"' + re.sub(r'["\\]', r"\\\g<0>", password) + '"', re.sub(r"\W", r"\\\g<0>", password)]
        for form in forms + [f"'{password}'"] * ("'" not in password):
            assert database_variables(f"PGPASSWORD={form}\n") == {"PGPASSWORD": password}


def test_on_the_server_the_token_is_found_and_goes_to_no_other_address(home):
    config = home / ".config/better-compute/config.toml"
    config.write_text(f'state_dir = "{home}"\n[api]\nhost = "::"\nport = 9000\n')
    with pytest.raises(Refused, match="no API address"):
        profile.find(os.environ, api=None)
    (home / "operator-token").write_text("bct1_first\n")
    assert profile.find(os.environ, api=None) == profile.Access("http://[::1]:9000", "bct1_first")
    assert profile.find({**os.environ, "BETTER_COMPUTE_TOKEN": "bct1_mine"}, api=None).token == "bct1_mine"
    assert profile.find(os.environ, api="https://other.example.com").token == ""


@pytest.mark.parametrize(
    ("names", "hours_left", "in_links"),
    [
        (("*.cloud.localhost",), 1, "127.0.0.1"),
        (("cloud.localhost", "*.cloud.localhost"), 1, "127.0.0.1"),
        (("api.localhost",), -1, "api.localhost"),
    ],
)
def test_the_server_dials_itself_and_accepts_only_its_own_certificate(home, names, hours_left, in_links):
    authority, file = Authority.new("issuer", issuer=Authority.new("root")), home / "api.pem"
    own, other = (authority.issue("api", names=names, not_after=timedelta(hours=hours_left)) for _ in range(2))
    (home / "operator-token").write_text("bct1_first\n")
    with listening(home, own) as server:
        port = server.server_port
        config = f'state_dir = "{home}"\n[api]\nhost = "0.0.0.0"\nport = {port}\ncertificate = "{file}"\n'
        (home / ".config/better-compute/config.toml").write_text(config)
        for api in (None, f"https://127.0.0.1:{port}"):  # `login` saves the second
            file.write_bytes(other.certificate_chain_pem)
            with closing(ApiClient.from_environment(api)) as client:
                with pytest.raises(Refused, match="is not the one in"):
                    client.get("/v1/nodes")
                file.write_bytes(own.certificate_chain_pem)
                assert links.customer_base_url(client) == f"https://{in_links}:{port}"
        assert server.asked == [f"/v1/me 127.0.0.1:{port}"] * 2


def test_the_servers_token_is_no_link_and_goes_to_no_other_users_port(home):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        config = home / "config.toml"
        config.write_text(f'state_dir = "{home}"\n[api]\nport = {port}\n')
        (home / "private").write_text("bct1_first\n")
        (home / "operator-token").symlink_to("private")
        assert local_server.find(config) is None
        (home / "private").replace(home / "operator-token")
        assert local_server.find(config) == (f"http://127.0.0.1:{port}", "bct1_first", None)
        with pytest.raises(Refused, match=f"the id {os.geteuid()} listens on the API's port {port}"):
            local_server._check_listener(port, trusted_uids={os.geteuid() + 1})


@pytest.mark.parametrize("text", ["host:\n  huge_pages: []\n", "# a spec\n---\nhost: {}\n", "- name: a\n"])
def test_yaml_in_place_of_json_is_named(text):
    with pytest.raises(ValueError, match="this looks like YAML"):
        files.parse_json(text)
