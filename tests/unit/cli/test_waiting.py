"""Every command that waits keeps waiting while the API is down.

tests/instances/test_restarted_api.py restarts a real API.
"""

from collections import defaultdict
from types import SimpleNamespace

import pytest
import typer.main
from typer.testing import CliRunner

from bettercompute.api_access import patience
from bettercompute.cli import batch_run, waiting
from bettercompute.cli.application import app
from bettercompute.cli.client import ApiClient
from bettercompute.cli.instances.importing.vm_import import VmImport
from bettercompute.errors import Unavailable
from bettercompute.protocol.statuses import Reason, refuse
from tests.unit.cli import scripted_client

NOW = "2026-01-01T00:00:00Z"
# What a command needs besides `x` for each of its required arguments.
ARGUMENTS = {
    "instances create": "x --image x",
    "instances set": "x --vcpus 2",
    "instances rescue": "x --image x",
    "instances import": "proxmox:101 --finish",
    "instances revert": "x x",
    "instances transfer": "x --to x",
    "instances change-address": "x --ipv4 --restart",
    "bookings create": "--gpus 1 --until 1h",
    "bookings create-cluster": "x --name x --image x",
    "machines inspect": "x",
    "machines check": "x",
    "machines deploy": "x --image x",
    "machines wipe": "x",
    "machines power": "x on",
    "machines rotate": "x",
    "volumes create": "x --size 1GiB",
    "volumes grow": "x --size 1GiB",
    "capacity enable": "x",
    "addresses block": "192.0.2.1 --why x",
    "script": "--node x -- true",
    "run": "inventory.refresh --node x",
    "rollouts spec": "{} --section daemon --all",
    "rollouts upgrade": "1.0.0 --all",
    "specs set": "x {}",
}
# These wait although they have neither `--wait` nor `--detach`.
ALWAYS_WAITING = {"servers power": "x on", "servers restart": "x", "servers console": "x", "logs": "x"}


def waiting_commands(command, path=""):
    for name, member in getattr(command, "commands", {}).items():
        if not member.hidden:
            yield from waiting_commands(member, f"{path} {name}".strip())
    options = {name for one in command.params if not one.hidden for name in one.opts}
    if waits := options & {"--wait", "--detach"}:
        arguments = ARGUMENTS.get(path, " ".join("x" for one in command.params if one.required))
        yield pytest.param(
            f"{path} --json {'--yes' * ('--yes' in options)} {{}} {arguments}", "--wait" in waits, id=path
        )


COMMANDS = [
    *waiting_commands(typer.main.get_command(app)),
    *(pytest.param(f"{path} {arguments}", False, id=path) for path, arguments in ALWAYS_WAITING.items()),
]


class InProgress(dict):
    """The answer to any request: work that has been accepted and has not finished."""

    def __missing__(self, name):
        if name in {"workflow", "backup", "booking", "instance", "rollout", "spec"}:
            return in_progress()
        if name in {"items", "machines", "instances", "commands"}:
            return [in_progress()]
        if name == "nodes":
            return defaultdict(int, total=1)
        if name in {"sections", "removed"}:
            return {}
        if name.endswith("_ms"):
            return 3_600_000
        if name in {"vcpus", "memory_bytes", "disk_bytes"}:
            return 2
        if name.endswith(("_at", "_until")):
            return NOW
        return "x" if name.endswith(("id", "name")) or name == "prefix" else ""

    def __or__(self, other):
        return InProgress({**self, **other})


def in_progress():
    return InProgress(state="running", generation=1, next=None, retired_at=None)


class BackError(Exception):
    """The command has polled an API that is back."""


class Api(ApiClient):
    """Accepts one change, and then is down for a number of reads."""

    def __init__(self, failures):
        self.failures, self.has_accepted, self.polled = failures, False, []

    def pages(self, path, **_):
        return iter(self.get(path)["items"])

    def _request(self, method, path, json=None, **_):
        if method != "GET":
            self.has_accepted |= not (path.endswith(("/plan", "/preview")) or (json or {}).get("dry_run"))
        elif self.has_accepted:
            self.polled.append(path)
            raise Unavailable("no answer") if len(self.polled) <= self.failures else BackError
        return in_progress()


def switched_over(self, _taken):
    """Stands for all that an import does on the old host."""
    source = SimpleNamespace(
        identity=lambda: "proxmox:101", reusable_name=str, is_off=lambda: True, way_back=lambda **_: []
    )
    vm = SimpleNamespace(hardware=SimpleNamespace(disks=[]))
    finished = {"instance_id": "x", "imported": {"finished": True}}
    review = SimpleNamespace(
        source=source, vm=vm, addresses=[], choices=self._choices, keep_stopped_option=lambda _: None
    )
    return review, self._client.post("/v1/imports", {}) | finished


@pytest.fixture
def run(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(VmImport, "_begin", switched_over)
    monkeypatch.setattr(patience, "_FIRST_PAUSE_S", 0.001)
    monkeypatch.setattr(batch_run, "RETRY_S_MIN", 0.001)

    def invoke(api, line, wait):
        monkeypatch.setattr(ApiClient, "from_environment", lambda _: api)
        return CliRunner().invoke(app, line.replace("{}", wait, 1).split())

    return invoke


@pytest.mark.parametrize(("line", "takes_duration"), COMMANDS)
def test_it_outlasts_an_outage_and_says_so_once(run, monkeypatch, line, takes_duration):
    if takes_duration:  # only the duration limits this wait
        monkeypatch.setattr(batch_run, "RESTART_S", 0)
    api = Api(failures=3)
    done = run(api, line, "--wait=1h" if takes_duration else "")
    assert isinstance(done.exception, BackError), (done.exception, done.output)
    assert api.polled == api.polled[:1] * 4
    assert done.stderr.count("no answer; waiting for the API") == 1


@pytest.mark.parametrize("line", [pytest.param(one.values[0], id=one.id) for one in COMMANDS if one.values[1]])
def test_an_outage_that_outlasts_the_wait_leaves_the_outcome_unknown(run, line):
    done = run(Api(failures=10**9), line, "--wait=5ms")
    assert done.exit_code == 3, done.output
    assert "no answer; the request was accepted and the work goes on, but its outcome is unknown" in done.stderr


@pytest.mark.parametrize(
    ("answer", "requests", "sleeps"),
    [
        ({"state": "succeeded"}, 1, 1),
        ({"state": "running"}, 2, 2),
        (Unavailable("no answer"), 2, 2),
        (refuse(Reason.BAD_REQUEST, "unknown query parameter"), 1, 2),
    ],
)
def test_only_the_end_of_the_operation_cuts_a_pause_short(monkeypatch, answer, requests, sleeps):
    api, slept = scripted_client.Api(answer), []
    monkeypatch.setattr(waiting, "time", SimpleNamespace(monotonic=lambda: 0, sleep=slept.append))
    sleep = waiting.sleep_until_operation_ends(api, "op")
    sleep(1.5)
    sleep(1.5)
    assert (api.asked, slept) == ([("GET", "/v1/operations/op", {"wait_ms": 1500})] * requests, [1.5] * sleeps)
