"""Real `bcd` processes: the ways back from a release that has passed its trial, and an upgrade that begins again."""

import asyncio
import io
import json
import socket
import tarfile

import pytest

from bettercompute import __version__
from bettercompute.daemon import launcher
from bettercompute.protocol import messages
from tests.archives import extract
from tests.e2e.bcd_process import bcd  # noqa: F401 - fixtures
from tests.e2e.conftest import until
from tests.e2e.releases import make_release
from tests.e2e.upgradable_host import KEY, SUCCEEDED, ended, host, idle_host  # noqa: F401 - fixtures

# ruff: noqa: F811 - the fixtures above


async def upgraded(host, **changes):
    host.upgrade(await host.session(__version__), make_release("9.0.0", KEY, **changes), "c1")
    session = await host.session("9.0.0")
    assert (await ended(session, "c1")).state == SUCCEEDED
    return session


async def test_the_version_before_replaces_a_release_that_does_not_start_again(host, tmp_path):
    await upgraded(host, script=f'[ "$1" != node ] || mkdir {tmp_path}/started || exit 2')
    host.supervisor.process.kill()
    await host.session(__version__)
    assert host.supervisor.ends[1:] == [1, 1, 1]
    status = json.loads((await host.bcd.run("status", "--json"))[1])
    assert "ReleaseFailed" in [condition["type"] for condition in status["conditions"]]


async def test_a_release_that_an_earlier_bcd_has_unpacked_gets_a_guard_after_its_trial(idle_host, tmp_path):
    host = idle_host
    release = make_release("9.0.0", KEY, script=f"mkdir {tmp_path}/started || exit 2")
    with tarfile.open(fileobj=io.BytesIO(release.data)) as archive:
        extract(archive, host.releases / "9.0.0-0")
    trial = launcher.Trial(command_id="c1", version="9.0.0", timeout_ms=600_000, ends_at_ms=1 << 60)
    switch = launcher.Switch(installed=launcher._installed_build(), release="9.0.0-0", before="", trial=trial)
    launcher.write_switch(host.releases, switch)
    host.supervisor.start()
    await host.session("9.0.0")
    await asyncio.to_thread(until, lambda: not launcher.read_switch(host.releases).trial, what="the end of the trial")
    host.supervisor.process.kill()
    await host.session(__version__)


@pytest.mark.long
async def test_a_fault_of_the_host_leaves_it_at_its_release(host):
    await upgraded(host)
    config = host.bcd.config.read_text()
    host.bcd.config.write_text(config + "no_such_key = 1\n")
    host.supervisor.process.kill()
    await host.supervisor.task
    assert host.supervisor.ends[1:] == [1, 1, 1, 2]
    host.bcd.config.write_text(config)
    host.supervisor.start()
    assert (await host.bcd.gateway.session()).hello.daemon_version == "9.0.0"


@pytest.mark.long
async def test_the_installed_version_needs_no_release_and_need_not_know_downgrades(host):
    forget = "from bettercompute.session import resume\nresume.at_start.__kwdefaults__['kinds'] = {k: v for k, v in resume.KINDS.items() if k != 'daemon.downgrade'}"  # noqa: E501
    session = await upgraded(host)
    assert {"downgrade", f"installed.{__version__}"} <= set(session.hello.capabilities)
    kind = {"kind": "daemon.downgrade", "lane": messages.LANE_BULK, "timeout_ms": 600_000}
    older = make_release("8.0.0", KEY, spoil=forget)
    host.bcd.gateway.releases[older.sha256] = older.data
    session.command("c2", payload=older.payload(), **kind)
    session = await host.session("8.0.0")
    assert (await ended(session, "c2")).state == SUCCEEDED
    session.command("c3", payload=messages.DaemonUpgradePayload(target_version="7.0.0"), **kind)
    assert (await ended(session, "c3")).reason == "bad-signature"
    session.command("c4", payload=messages.DaemonUpgradePayload(target_version=__version__), **kind)
    assert (await ended(await host.session(__version__), "c4")).state == SUCCEEDED


async def test_an_upgrade_begins_again_if_bcd_was_killed_before_the_switch(host, tmp_path):
    kill_bcd = "kill -KILL $(cut -d' ' -f4 /proc/$PPID/stat)"  # the parent of the fork server
    release = make_release("9.0.0", KEY, script=f"mkdir {tmp_path}/checked 2>/dev/null && {kill_bcd} && exit")
    host.upgrade(await host.session(__version__), release, "c1")
    session = await host.session(__version__)
    assert not session.hello.done_results
    host.upgrade(session, release, "c1")
    assert (await ended(await host.session("9.0.0"), "c1")).state == SUCCEEDED


async def test_each_switch_of_release_extends_the_watchdog_until_the_next_ping(idle_host, monkeypatch):
    """An upgrade by the installed `bcd`, and then one by a guarded release to a release that does not start."""
    host, heard = idle_host, []
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(b"")
        monkeypatch.setenv("NOTIFY_SOCKET", "@" + manager.getsockname()[1:].decode())
        monkeypatch.setenv("WATCHDOG_USEC", "600000000")  # each process pings only once
        loop = asyncio.get_running_loop()
        loop.add_reader(manager, lambda: heard.append(manager.recv(4096).decode()))
        try:
            host.supervisor.start()
            session = await upgraded(host)
            host.upgrade(session, make_release("9.1.0", KEY, script='[ "$1" != node ] || exit 2'), "c2")
            assert (await ended(await host.session("9.0.0"), "c2")).reason == "rolled-back"
        finally:
            loop.remove_reader(manager)
    ping, extension = "WATCHDOG=1", "EXTEND_TIMEOUT_USEC=180000000"
    about_watchdog = [message for message in heard if not message.startswith(("STATUS=", "READY="))]
    assert about_watchdog == [ping, extension, ping, extension, ping]
