"""Units of systemd and what is written beside them."""

import os
import shutil
import sys
import tomllib

import pytest
from typer.testing import CliRunner

from bettercompute.cli import bcd, units
from bettercompute.cli.application import app
from bettercompute.cli.key_folder import serve_command
from bettercompute.errors import Refused


def own_places(folder, name="bcd"):
    return units.service_paths(name, per_user=True, config=None, variables={"HOME": str(folder)})


def test_a_path_with_any_character_stays_one_word(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "executable", '/opt/50% "off" $5\\/python')
    [line] = [
        line
        for line in units.unit("bcd", own_places(tmp_path), command=["bettercompute.cli.bcd", "node"]).splitlines()
        if line.startswith("ExecStart=")
    ]
    assert line.startswith('ExecStart="/opt/50%% \\"off\\" $$5\\\\/python" -P -m bettercompute.cli.bcd node --config ')


def test_a_second_installation_keeps_the_configuration_and_the_unit_before(tmp_path):
    where = own_places(tmp_path)
    first = units.install("bcd", where, {"bcd": "one\n"})
    assert {path.name for path in first} == {"config.toml", "environment", "bcd.service"}
    assert tomllib.loads(where.config.read_text("utf-8"))["state_dir"] == str(where.state)
    where.config.write_text("# mine\n")
    assert units.install("bcd", where, {"bcd": "two\n"}) == [where.units / "bcd.service"]
    assert where.config.read_text() == "# mine\n"
    assert (where.units / "bcd.service").read_text() == "two\n"
    assert (where.units / "bcd.service.before").read_text() == "one\n"


def test_who_cannot_have_such_a_service_hears_what_to_do(monkeypatch):
    where = units.service_paths("better-compute", per_user=False, config=None, variables={})
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(Refused, match="run this as root, or with --user"):
        units.install("better-compute", where, {})
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(sys, "prefix", "/run/user/1000/environment")
    with pytest.raises(Refused, match="below /opt"):
        units.install("better-compute", where, {}, user="better-compute")


@pytest.mark.skipif(shutil.which("systemd-sysusers") is None or os.geteuid() != 0, reason="root and systemd-sysusers")
def test_the_ordinary_user_of_programs_reads_logs_and_sees_gpus(tmp_path):
    assert units.install_accounts("bcd", root=tmp_path) == tmp_path / "etc/sysusers.d/bcd.conf"
    [user] = [line for line in (tmp_path / "etc/passwd").read_text().splitlines() if line.startswith("bcd-run:")]
    assert user.endswith("nologin")
    groups = {line.split(":")[0] for line in (tmp_path / "etc/group").read_text().splitlines() if "bcd-run" in line}
    assert groups == {"bcd-run", "systemd-journal", "adm", "video", "render"}


def test_a_unit_binds_no_shell_that_bcd_starts():
    unit = units.read_template("bcd.service")
    assert "KillMode=process" in unit
    for word in ("NoNewPrivileges", "Protect", "Restrict", "MemoryMax", "PrivateTmp"):
        assert word not in unit


def test_the_unit_of_a_release_starts_its_program(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "prefix", str(tmp_path / "python"))
    (tmp_path / "release.json").write_text("{}")
    where = own_places(tmp_path)
    text = units.unit("bcd", where, command=["bettercompute.cli.bcd", "node"])
    assert f"ExecStart={tmp_path}/bin/bcd node --config {where.config}" in text.splitlines()


def test_a_unit_written_by_a_package_starts_the_program_as_the_package_does(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "prefix", "/usr/lib/bcd/python")
    assert "\nExecStart=/usr/bin/bcd node " in units.unit("bcd", own_places(tmp_path), command=["module", "node"])


@pytest.fixture
def home(monkeypatch, tmp_path):
    for name in ("HOME", "XDG_CONFIG_HOME", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setattr(units, "compile_byte_code", lambda: None)
    return tmp_path


def test_next_steps_of_a_new_server_and_of_an_upgrade(home):
    first = CliRunner().invoke(app, ["install-units", "--user"]).stderr
    assert all(step in first for step in ("pki init", "--user enable --now", "enable-linger"))
    config = home / "better-compute/config.toml"
    assert serve_command(config) == "systemctl --user enable --now better-compute"
    assert serve_command(home / "other.toml").startswith("better-compute serve --config ")
    config.write_text('database.dsn = "postgresql://127.0.0.1:1/fleet"')
    second = CliRunner().invoke(app, ["install-units", "--user"]).stderr
    assert second.index("db migrate") < second.index("daemon-reload") < second.index("restart better-compute")
    assert second.index("db backup") < second.index("db migrate")
    assert "pki init" not in second


def test_a_gateway_alone_is_told_to_make_neither_tables_nor_keys(home):
    (home / "better-compute").mkdir()
    (home / "better-compute/config.toml").write_text('database.dsn = "postgresql://127.0.0.1:1/fleet"')
    said = CliRunner().invoke(app, ["install-units", "--user", "--role", "gateway"]).stderr
    assert "enable --now better-compute-gateway" in said
    assert "db migrate" not in said
    assert "pki init" not in said


def test_next_steps_of_a_new_node_and_of_an_upgrade(home, capsys):
    bcd.run(["install-unit", "--user"])
    assert "bcd join" in capsys.readouterr().err
    bcd.run(["install-unit", "--user"])
    assert capsys.readouterr().err == "next:\n  systemctl --user daemon-reload\n  systemctl --user restart bcd\n"
