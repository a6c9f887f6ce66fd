"""Commands of the control plane work on what its service works on, and say what that is."""

import json

import pytest
from typer.testing import CliRunner

from bettercompute.cli import config_file
from bettercompute.cli.application import app
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.server import config as server_config
from bettercompute.services import pki_setup
from bettercompute.system import system_world

RUNNER = CliRunner()


@pytest.fixture
def installed(tmp_path, monkeypatch, dsn):
    """The file of a service whose state and database are the test's."""
    path = tmp_path / "config.toml"
    path.write_text(f'state_dir = "{tmp_path}"\n[database]\ndsn = "{dsn}"\n')
    monkeypatch.setattr(config_file, "INSTALLED", path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    pki_setup.initialise(KeyFolder(tmp_path / "pki"), world=system_world())
    return path


def printed(*arguments):
    done = RUNNER.invoke(app, arguments)
    assert done.exit_code == 0, done.stderr
    return done.stdout


def test_the_services_file_is_read_where_none_is_named_and_the_output_names_the_database(installed, dsn, tmp_path):
    name = dsn.rpartition("?")[0].rpartition("/")[2]
    assert f"database {name} on " in printed("db", "status")
    assert f"the schema is current in database {name} on " in printed("db", "migrate")
    assert f"saved database {name} on " in printed("db", "backup", str(tmp_path / "one"))
    assert f"database {name} on " in json.loads(printed("db", "backup", str(tmp_path / "two"), "--json"))["database"]
    assert f"restored database {name} on " in printed("db", "restore", str(tmp_path / "one"), "--replace")


def test_a_named_file_comes_first_and_without_any_the_defaults_hold(installed, tmp_path, monkeypatch):
    read = []
    nowhere = server_config.ServerConfig(state_dir=str(tmp_path / "none"))
    monkeypatch.setattr(server_config, "load", lambda path: read.append(path) or nowhere)
    other = tmp_path / "other.toml"
    issue = ["pki", "issue-gateway", "--san", "gw.example.org"]
    RUNNER.invoke(app, [*issue, "--config", str(other)])
    installed.unlink()
    RUNNER.invoke(app, issue)
    assert read == [other, None]


def test_the_file_of_a_user_service_is_read_if_the_machine_has_none(installed, tmp_path):
    expected = printed("db", "migrate")
    own = tmp_path / "better-compute" / "config.toml"
    own.parent.mkdir()
    own.write_text("not = [toml")
    assert printed("db", "migrate") == expected
    installed.replace(own)
    assert printed("db", "migrate") == expected
