"""When the command line repeats a write, and what it says when it gives up."""

from types import SimpleNamespace

import httpx
import pytest

from bettercompute.api_access import patience
from bettercompute.api_access.http_client import HttpError, NotSentError
from bettercompute.cli import client
from bettercompute.errors import BetterComputeError, Unavailable

DONE, LOST, DOWN = httpx.Response(200, json={}), HttpError("timed out"), NotSentError("refused")
WARNING = "the change may have been made"


def problem(status, reason):
    document = {"detail": reason, "reason": reason}
    return httpx.Response(status, json=document, headers={"content-type": "application/problem+json"})


class Api:
    """Gives writes its outcomes in turn, and the last one for ever. It is also the clock."""

    def __init__(self):
        self.outcomes, self.keys, self.now_s = [], [], 0.0
        self.me = httpx.Response(200, json={"self_service": False})

    def sleep(self, pause_s):
        self.now_s += pause_s

    def request(self, method, _path, **options):
        if method == "GET":
            return self.me
        if not self.keys:
            self.sleep(3600)  # longer than all repeats may take
        self.keys.append(options["headers"]["idempotency-key"])
        outcome = self.outcomes.pop(0) if len(self.outcomes) > 1 else self.outcomes[0]
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    def client(self, *outcomes, token="t"):
        made = client.ApiClient(address="http://api.test", token=token)
        made.http, self.outcomes = self, list(outcomes)
        return made


@pytest.fixture
def api(monkeypatch):
    made = Api()
    for module in (client, patience):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: made.now_s, sleep=made.sleep))
    return made


@pytest.mark.parametrize("failure", [LOST, httpx.Response(504), problem(503, "database"), problem(503, "overloaded")])
def test_a_write_is_repeated_with_its_key_however_long_its_first_attempt_took(api, capsys, failure):
    assert api.client(failure, DOWN, DONE).delete("/v1/networks/a") == {}
    assert api.keys == api.keys[:1] * 3
    assert capsys.readouterr().err.count("waiting for the API") == 1


@pytest.mark.parametrize(
    ("outcomes", "repeats", "warns"),
    [
        ([DOWN], False, False),
        ([problem(409, "conflict")], False, False),
        ([problem(503, "node-away")], False, False),
        ([problem(500, "bug")], False, True),
        ([problem(503, "overloaded")], True, False),
        ([LOST, DOWN], True, True),
        ([LOST, problem(409, "conflict")], True, True),
    ],
)
def test_a_failure_says_whether_the_change_may_have_been_made(api, outcomes, repeats, warns):
    with pytest.raises(BetterComputeError) as failed:
        api.client(*outcomes).post("/v1/networks", {})
    assert (len(api.keys) > 1, WARNING in failed.value.message) == (repeats, warns)


def test_a_closed_port_fails_at_once(api):
    with pytest.raises(Unavailable) as failed:
        client.ApiClient(address="http://127.0.0.1:1", token="t").post("/v1/networks", {})
    assert (api.now_s, WARNING in failed.value.message) == (0, False)


def test_a_command_that_is_half_done_waits_for_a_restart(api):
    command = api.client(DONE, DOWN, DONE)
    assert command.post("/v1/commands", {}) == command.post("/v1/commands", {})
    assert api.keys[0] != api.keys[1] == api.keys[2]


@pytest.mark.parametrize("before", [[], [LOST]])
def test_ctrl_c_warns(api, capsys, before):
    with pytest.raises(KeyboardInterrupt):
        api.client(*before, KeyboardInterrupt()).post("/v1/networks", {})
    assert WARNING in capsys.readouterr().err


@pytest.mark.parametrize("me", [httpx.Response(200, json={"name": "ops"}), problem(404, "http")])
def test_a_release_that_may_ignore_the_key_gets_no_repeat(api, me):
    api.me = me
    with pytest.raises(Unavailable, match=WARNING):
        api.client(LOST, DONE).post("/v1/tokens", {})
    assert api.client(LOST, DONE).post("/v1/commands", {}) == {}


def test_previews_and_sign_ins_leave_nothing_to_check(api):
    with pytest.raises(Unavailable, match=r"timed out$"):
        api.client(LOST).post("/v1/imports", {"dry_run": True})
    with pytest.raises(Unavailable, match=r"timed out$"):
        api.client(LOST, DONE, token="").post("/v1/sessions/oidc/device", {})


def test_a_caller_can_forbid_repeats(api):
    with pytest.raises(Unavailable, match=WARNING):
        api.client(LOST, DONE).post("/v1/imports/a/finish", {}, retry_s=0)
