"""`gateway.processes`: the setting, and the number that "auto" chooses."""

import pytest

from bettercompute.errors import Refused
from bettercompute.server import process_count
from bettercompute.server.app import ALL_ROLES
from bettercompute.server.config import validate
from bettercompute.server.config_check import check_start
from bettercompute.server.process_count import Resources, choose_count

EXTERNAL = {"dsn": "postgresql://db/fleet"}


def count(*, cores=64, gib=256, connections=200, database=None, **gateway):
    config = validate({"database": database or {}, "gateway": gateway}, where="config.toml")
    return choose_count(config, Resources(cores=cores, memory_bytes=gib << 30, connections=connections))


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"cores": 0}, 1),
        ({"cores": 2}, 1),
        ({"cores": 8}, 4),
        ({"gib": 2}, 2),
        ({}, 6),
        ({"database": EXTERNAL, "connections": 100}, 1),
        ({"database": EXTERNAL, "connections": 400}, 4),
        ({"database": EXTERNAL, "connections": 100, "services_url": "https://api:8444"}, 2),
        ({"database": EXTERNAL, "connections": 5_000}, 8),
        ({"processes": " Auto", "cores": 4}, 2),
        ({"processes": 4, "cores": 1}, 4),
        ({"processes": "3"}, 3),
        ({"processes": 1, "connections": 5}, 1),
    ],
)
def test_the_scarcest_resource_decides_unless_a_number_is_set(given, expected):
    assert count(**given) == expected


def test_a_number_that_postgresql_cannot_serve_is_refused():
    with pytest.raises(Refused, match="needs up to 120 connections, and PostgreSQL allows 100: lower it or database"):
        count(processes=5, connections=100, database=EXTERNAL)


def test_a_check_knows_the_connections_of_the_embedded_database():
    with pytest.raises(Refused, match="needs up to 208 connections, and PostgreSQL allows 200"):
        check_start(validate({"gateway": {"processes": 9}}, where="config.toml"), roles=ALL_ROLES)


@pytest.mark.parametrize("value", [0, 65, -1, True, 1.5, "many", ""])
def test_other_values_are_refused(value):
    with pytest.raises(Refused, match='write a number from 1 to 64, or "auto"'):
        count(processes=value)


async def test_the_limits_of_a_container_count(dsn, tmp_path, monkeypatch):
    monkeypatch.setattr(process_count, "_CGROUP", tmp_path)
    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(64))
    config = validate({"database": {"pool_size": 2}}, where="config.toml")
    for cpu, memory, expected in (("400000 100000", "max", 2), ("max 100000", str(1 << 30), 1)):
        (tmp_path / "cpu.max").write_text(f"{cpu}\n")
        (tmp_path / "memory.max").write_text(f"{memory}\n")
        assert await process_count.gateway_process_count(config, dsn=dsn) == expected
