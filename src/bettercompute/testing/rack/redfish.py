"""A simulated BMC's Redfish service. It serves a synthetic or recorded tree, and applies writes to it.

"The override" is the boot source override (`BootSourceOverrideTarget`), which selects a network boot.

A tree maps each path to the body that GET returns. "The mode" is `BootSourceOverrideMode`: UEFI or Legacy. A reading is
a GET of the system's power state. A number such as 428 is the HTTP status of the answer.
"""

from __future__ import annotations

import copy
import json
import secrets
import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from typing import Any, Final

from bettercompute.testing.rack.redfish_trees import ROOT, SESSIONS, Tree

__all__ = ["CUT_OFF", "HTML", "HUGE", "Answer", "Quirks", "Redfish", "Request", "error", "redirect"]

_RESET: Final = "#ComputerSystem.Reset"
_ENABLED: Final = "BootSourceOverrideEnabled"
_TARGET: Final = "BootSourceOverrideTarget"
_ETAG: Final = "@odata.etag"
_MODE: Final = "BootSourceOverrideMode"
_UNPOWERED_BOARD: Final = f"{ROOT}/Systems/HGX_Baseboard_0"
# The power states that each reset type goes through. True is on.
_POWER_STEPS: Final = {
    "On": (True,),
    "ForceOn": (True,),
    "Resume": (True,),
    "ForceOff": (False,),
    "GracefulShutdown": (False,),
    "Off": (False,),
    "ForceRestart": (False, True),
    "PowerCycle": (False, True),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """A request as it arrived."""

    method: str
    path: str
    body: dict[str, Any] = field(default_factory=dict, repr=False)
    # User and password of Basic authentication.
    login: tuple[str, str] | None = field(default=None, repr=False)
    if_match: str | None = None
    # The token of a session.
    token: str = field(default="", repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """An answer, whose body is sent `repeat` times over."""

    status: int = HTTPStatus.OK
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=lambda: {"Content-Type": "application/json"})
    repeat: int = 1
    # The delay between executing the request and sending this answer.
    delay_s: float = 0.0


HTML: Final = Answer(body=b"<html><body>Please log in</body></html>", headers={"Content-Type": "text/html"})
CUT_OFF: Final = Answer(body=b'{"Members": [{"@odata.id": "/redf')
HUGE: Final = Answer(body=b" " * 10_000, repeat=10_000)


def redirect(url: str) -> Answer:
    """Return an answer that sends the client to `url`."""
    return Answer(status=HTTPStatus.TEMPORARY_REDIRECT, headers={"Location": url})


@dataclass(slots=True, kw_only=True)
class Quirks:
    """The ways in which real BMCs misbehave. Each may be changed at any time."""

    # A PATCH gets 428 without If-Match, and 412 with a wrong ETag. GET sends an ETag header if the body has no ETag.
    demands_etag: bool = False
    # Only `If-Match: *` is accepted. Even the correct ETag gets 412.
    refuses_own_etag: bool = False
    # Switching to the state that the machine is in is 409.
    conflicts: bool = False
    # Writes get 503: for `busy_s` seconds after the first write, or for the next `busy_writes` writes.
    busy_s: float = 0.0
    busy_writes: int = 0
    # Writing the override is 400 while the machine is on, as in its self-test.
    override_needs_off: bool = False
    # The override, or a new password, is answered with success and forgotten.
    drops_override: bool = False
    drops_password: bool = False
    # A one-time override (`Once`) stays enabled after the boot.
    keeps_override: bool = False
    # After a reset, so many readings still show the state before it.
    stale_readings: int = 0
    # The system ignores its power button.
    ignores_button: bool = False
    # A PATCH with any If-Match is 412.
    refuses_any_etag: bool = False
    # While the machine is off, a second system is listed that answers 503.
    board_needs_power: bool = False
    # After the power is cut, `On` is 409 so many times.
    conflicts_after_off: int = 0
    # After the power is cut, so many requests are 500, or have no power state.
    errors_after_off: int = 0
    blanks_after_off: int = 0
    # A write of the override is refused unless it includes the mode.
    demands_mode: bool = False
    # A write of the override without a mode resets the mode to `Legacy`.
    forgets_mode: bool = False
    # The BMC has no field for the mode.
    lacks_mode: bool = False
    # The mode can be written, and the machine finds nothing on the network in the mode `Legacy`.
    only_uefi: bool = False
    # After the power is cut, so many requests are 404, or 401 although their password is right.
    absences_after_off: int = 0
    denials_after_off: int = 0
    # An override without a target cannot be written.
    demands_target: bool = False
    # While this is the password, only the service root and the user's account are accessible.
    factory_password: str = ""
    # What these paths answer instead, whatever the method.
    answers: dict[str, Answer] = field(default_factory=dict)
    # Basic authentication is switched off.
    only_sessions: bool = False
    # Basic authentication works, but a 401 does not offer it in `WWW-Authenticate`.
    hides_basic: bool = False
    # Sessions never expire. Opening more than this many gets 503.
    sessions_max: int = 2
    # After a reset, so many readings show `PoweringOn` or `PoweringOff`. Resets meanwhile are accepted and forgotten.
    transition_readings: int = 0
    # The factory password gets iDRAC's error SWC1908, even on the account's own path.
    hides_account: bool = False


class Redfish:
    """A Redfish service with one account, and a machine that is no more than its power state."""

    def __init__(
        self, tree: Tree, *, user: str = "admin", password: str, on: bool = True, quirks: Quirks | None = None
    ) -> None:
        self.tree = tree = {path.rstrip("/"): body for path, body in copy.deepcopy(tree).items()}
        self.user, self.password, self.on = user, password, on
        self.quirks = quirks or Quirks()
        self.requests: list[Request] = []
        self.refused_logins = 0
        # The path of each open session, by its token.
        self.sessions: dict[str, str] = {}
        # What the next readings show as the power state.
        self.transition: list[str] = []
        # The machine has power and does not run. `On` is accepted and changes nothing.
        self.paused = False
        # `network` or `disk`, for each time that the machine was switched on.
        self.boots: list[str] = []
        self.system_path = next(path for path, body in tree.items() if _RESET in body.get("Actions", {}))
        # Some BMCs take the override in a separate object for pending settings, to which the system links.
        settings_link = tree[self.system_path].get("@Redfish.Settings", {}).get("SettingsObject", {})
        settings_path = settings_link.get("@odata.id", "").rstrip("/")
        settings_take_override = _TARGET in tree.get(settings_path, {}).get("Boot", {})
        # The only object that takes the override.
        self.override_path: str = settings_path if settings_take_override else self.system_path
        self._refused_in_a_row = 0
        self._first_write_s: float | None = None
        # The outdated power states that the next readings show.
        self._stale: list[bool] = []
        # The requests since the last power-off, counted per quirk. None: there has been no power-off.
        self._since_off: Counter[str] | None = None

    @property
    def writes(self) -> list[Request]:
        """All write requests, including refused ones, except those that open or close a session."""
        return [
            request for request in self.requests if request.method != "GET" and not request.path.startswith(SESSIONS)
        ]

    @property
    def override(self) -> str:
        """The target of the next boot; empty: there is no override."""
        boot = self.tree[self.override_path].get("Boot", {})
        return "" if boot.get(_ENABLED, "Disabled") == "Disabled" or boot[_TARGET] == "None" else str(boot[_TARGET])

    def take_override(self) -> bool:
        """Return whether this boot is from the network, and use the override up."""
        boot = self.tree[self.override_path].get("Boot", {})
        needs_uefi = self.quirks.forgets_mode or self.quirks.only_uefi
        is_wrong_mode = needs_uefi and boot.get(_MODE) == "Legacy"
        network = self.override == "Pxe" and not is_wrong_mode
        if boot.get(_ENABLED) == "Once" and not self.quirks.keeps_override:
            boot[_ENABLED] = "Disabled"
        return network

    def is_on(self) -> bool:
        """Return whether the machine has power."""
        return self.on

    def switch_on(self) -> None:
        """Switch on the machine, which is off."""
        self.on = True
        self.boots.append("network" if self.take_override() else "disk")

    def switch_off(self, *, gracefully: bool) -> None:
        """Cut the power, or press the button."""
        is_ignored = gracefully and self.quirks.ignores_button
        self.on = is_ignored  # the machine was on, and stays on only if it ignores the button

    def set_password(self, password: str) -> None:
        """Give the account a new password, which ends its sessions."""
        self.password = password
        self.sessions.clear()

    def answer(self, request: Request) -> Answer:
        """Record a request, obey it and answer it."""
        self.requests.append(request)
        path = request.path.rstrip("/")
        if path in self.quirks.answers:
            return self.quirks.answers[path]
        if (request.method, path) == ("POST", SESSIONS):
            return self._open_session(request)
        if path != ROOT and not self._is_authorized(request):
            return self._unauthorized()
        if request.method == "DELETE" and self.sessions.get(request.token) == path:
            del self.sessions[request.token]
            return Answer(status=HTTPStatus.NO_CONTENT)
        if quirk_error := self._quirk_error(path, request):
            return quirk_error
        if request.method == "POST" and path == self._reset_action()["target"].rstrip("/"):
            return self._reset(request.body.get("ResetType"))
        if path not in self.tree:
            return error(HTTPStatus.NOT_FOUND)
        if request.method == "PATCH":
            return self._patch(path, request)
        return self._get(path) if request.method == "GET" else error(HTTPStatus.METHOD_NOT_ALLOWED)

    def _quirk_error(self, path: str, request: Request) -> Answer | None:
        """Return the error that a quirk gives to this request, if any."""
        quirks = self.quirks
        account = self._account_path()
        if self.password == quirks.factory_password and quirks.hides_account and path != ROOT:
            return error(HTTPStatus.UNAUTHORIZED, "SWC1908")
        if self.password == quirks.factory_password and path not in {ROOT, account}:
            return error(HTTPStatus.FORBIDDEN, "PasswordChangeRequired", account)
        if self._spend_quirk_after_off("error", quirks.errors_after_off):
            return error(HTTPStatus.INTERNAL_SERVER_ERROR)
        if self._spend_quirk_after_off("absence", quirks.absences_after_off):
            return error(HTTPStatus.NOT_FOUND)
        if self._spend_quirk_after_off("denial", quirks.denials_after_off):
            self.refused_logins += 1
            return self._unauthorized()
        is_power_on = request.body.get("ResetType") == "On"
        if is_power_on and self._spend_quirk_after_off("conflict", quirks.conflicts_after_off):
            return error(HTTPStatus.CONFLICT, "ActionParameterValueConflict")
        if request.method != "GET" and self._spend_busy_quirk():
            return error(HTTPStatus.SERVICE_UNAVAILABLE)
        if quirks.board_needs_power and path == _UNPOWERED_BOARD:
            return error(HTTPStatus.SERVICE_UNAVAILABLE)
        return None

    def _account_path(self) -> str:
        """Return the path of the user's account. Empty: the tree has none."""
        return next((path for path, body in self.tree.items() if body.get("UserName") == self.user), "")

    def _spend_quirk_after_off(self, counter: str, times: int) -> bool:
        """Count a request against a quirk that hits `times` requests after a power-off. Return whether it is hit."""
        if self._since_off is None:
            return False
        self._since_off[counter] += 1
        return self._since_off[counter] <= times

    def _is_authorized(self, request: Request) -> bool:
        return request.token in self.sessions or (not self.quirks.only_sessions and self._log_in(request.login))

    def _unauthorized(self) -> Answer:
        refusal = error(HTTPStatus.UNAUTHORIZED)
        if self.quirks.only_sessions or self.quirks.hides_basic:
            return refusal
        return replace(refusal, headers={**refusal.headers, "WWW-Authenticate": 'Basic realm="Redfish"'})

    def _open_session(self, request: Request) -> Answer:
        if not self._log_in((str(request.body.get("UserName")), str(request.body.get("Password")))):
            return self._unauthorized()
        if len(self.sessions) >= self.quirks.sessions_max:
            return error(HTTPStatus.SERVICE_UNAVAILABLE, "SessionLimitExceeded")
        token, path = secrets.token_hex(16), f"{SESSIONS}/{len(self.requests)}"
        self.sessions[token] = path
        headers = {"X-Auth-Token": token, "Location": f"https://bmc.invalid{path}"}
        return Answer(status=HTTPStatus.CREATED, headers=headers)

    def _log_in(self, login: tuple[str, str] | None) -> bool:
        threshold = self.tree.get(f"{ROOT}/AccountService", {}).get("AccountLockoutThreshold")
        locked = threshold and self._refused_in_a_row >= threshold
        if login == (self.user, self.password) and not locked:
            self._refused_in_a_row = 0
            return True
        if login:
            self.refused_logins += 1
            self._refused_in_a_row += 1
        return False

    def _spend_busy_quirk(self) -> bool:
        """Count a write against `busy_writes`, or start the period of `busy_s`. Return whether the BMC is busy."""
        if self.quirks.busy_writes:
            self.quirks.busy_writes -= 1
            return True
        if not self.quirks.busy_s:
            return False
        self._first_write_s = self._first_write_s or time.monotonic()
        return time.monotonic() < self._first_write_s + self.quirks.busy_s

    def _get(self, path: str) -> Answer:
        body, headers = self.tree[path], {"Content-Type": "application/json"}
        # Show the live power state, unless a test has put an unusual value into the tree.
        if path == self.system_path and body.get("PowerState") in {"On", "Off"}:
            body = body | {"PowerState": self._power_state()}
        if path == self.system_path and self._spend_quirk_after_off("blank", self.quirks.blanks_after_off):
            body = body | {"PowerState": None}
        if self.quirks.lacks_mode and "Boot" in body:
            body = body | {"Boot": {name: value for name, value in body["Boot"].items() if name != _MODE}}
        if path == f"{ROOT}/Systems" and self.quirks.board_needs_power and not self.is_on():
            body = body | {"Members": [{"@odata.id": _UNPOWERED_BOARD}, *body["Members"]]}
        if (self.quirks.demands_etag or self.quirks.refuses_any_etag) and _ETAG not in body:
            headers["ETag"] = self._etag(path)
        return Answer(body=json.dumps(body).encode(), headers=headers)

    def _power_state(self) -> str:
        if self.transition:
            return self.transition.pop(0)
        if self.paused:
            return "Paused"
        shows_on = self._stale.pop() if self._stale else self.is_on()
        return "On" if shows_on else "Off"

    def _etag(self, path: str) -> str:
        return str(self.tree[path].get(_ETAG, f'"{len(path)}"'))

    def _reset_action(self) -> dict[str, Any]:
        return dict(self.tree[self.system_path]["Actions"][_RESET])

    def _allowed_reset_types(self) -> Any:
        """Return the list from the action's `ActionInfo` resource, else from the action itself, else all types."""
        action = self._reset_action()
        if info := self.tree.get(action.get("@Redfish.ActionInfo", "").rstrip("/")):
            return info["Parameters"][0]["AllowableValues"]
        return action.get("ResetType@Redfish.AllowableValues", list(_POWER_STEPS))

    def _reset(self, reset_type: object) -> Answer:
        allowed = self._allowed_reset_types()
        # The power button toggles the state.
        steps = (not self.is_on(),) if reset_type == "PushPowerButton" else _POWER_STEPS.get(str(reset_type))
        if not steps or reset_type not in allowed:
            return error(HTTPStatus.BAD_REQUEST)
        is_already_in_that_state = steps == (self.is_on(),)
        if self.quirks.conflicts and is_already_in_that_state:
            return error(HTTPStatus.CONFLICT)
        if self.transition or (self.paused and reset_type in {"On", "ForceOn"}):
            return Answer(status=HTTPStatus.NO_CONTENT)  # accepted, but without effect
        self.paused = False
        self.transition = ["PoweringOn" if steps[-1] else "PoweringOff"] * self.quirks.transition_readings
        self._stale = [self.is_on()] * self.quirks.stale_readings
        for on in steps:
            if on and not self.is_on():
                self.switch_on()
            elif not on and self.is_on():
                self.switch_off(gracefully=reset_type in {"GracefulShutdown", "Off", "PushPowerButton"})
                self._since_off = Counter()
        return Answer(status=HTTPStatus.NO_CONTENT)

    def _patch(self, path: str, request: Request) -> Answer:
        if self.quirks.refuses_any_etag and request.if_match is not None:
            return error(HTTPStatus.PRECONDITION_FAILED)
        if self.quirks.demands_etag or self.quirks.refuses_own_etag:
            if request.if_match is None:
                return error(HTTPStatus.PRECONDITION_REQUIRED)
            if request.if_match != "*" and (self.quirks.refuses_own_etag or request.if_match != self._etag(path)):
                return error(HTTPStatus.PRECONDITION_FAILED)
        if path == self.override_path and set(request.body) == {"Boot"}:
            return self._write_override(request.body["Boot"])
        if self.tree[path].get("UserName") == self.user and set(request.body) == {"Password"}:
            return self._write_password(str(request.body["Password"]))
        return error(HTTPStatus.BAD_REQUEST)

    def _write_override(self, boot: dict[str, str]) -> Answer:
        quirks = self.quirks
        if quirks.override_needs_off and self.is_on():
            return error(HTTPStatus.BAD_REQUEST, "UnableToModifyDuringSystemPOST")
        present = self.tree[self.override_path].get("Boot", {})
        if _TARGET not in present:
            return error(HTTPStatus.BAD_REQUEST)
        # A field without a list of allowable values accepts any value.
        if any(value not in present.get(f"{name}@Redfish.AllowableValues", [value]) for name, value in boot.items()):
            return error(HTTPStatus.BAD_REQUEST, "PropertyValueNotInList")
        takes_mode = quirks.demands_mode or quirks.forgets_mode or quirks.only_uefi
        writable = {_ENABLED, _TARGET, _MODE} if takes_mode else {_ENABLED, _TARGET}
        if set(boot) - writable:
            return error(HTTPStatus.BAD_REQUEST, "PropertyUnknown" if quirks.lacks_mode else "UnsupportedOperation")
        if quirks.demands_mode and _MODE not in boot:
            return error(HTTPStatus.BAD_REQUEST, "PropertyMissing", _MODE)
        if quirks.demands_target and boot.get(_TARGET) == "None":
            return error(HTTPStatus.BAD_REQUEST)
        if not quirks.drops_override:
            if quirks.forgets_mode:
                present[_MODE] = "Legacy"
            present.update(boot)
        return Answer(body=b"{}")

    def _write_password(self, password: str) -> Answer:
        service = self.tree[f"{ROOT}/AccountService"]
        min_length, max_length = service.get("MinPasswordLength", 0), service.get("MaxPasswordLength")
        if len(password) < min_length or (max_length and len(password) > max_length):
            return error(HTTPStatus.BAD_REQUEST)
        if not self.quirks.drops_password:
            self.set_password(password)
        return Answer(status=HTTPStatus.NO_CONTENT)


def error(status: HTTPStatus, name: str = "", *arguments: str) -> Answer:
    """Return a refusal, with the message of this name if one is given."""
    details = {"@Message.ExtendedInfo": [{"MessageId": f"Base.1.12.{name}", "MessageArgs": arguments}]} if name else {}
    body = {"error": {"code": "Base.1.12.GeneralError", "message": status.phrase, **details}}
    return Answer(status=status, body=json.dumps(body).encode())
