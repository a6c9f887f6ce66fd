"""Run the commands for BMCs, with the logic that Redfish and IPMI share.

A BMC serves one command at a time. A *visit* is one command's use of a BMC, from login to logout. Nothing is written
before the BMC's identity has been compared with the machine's. Every write is read back, because a BMC may accept a
request and do nothing, or act and not answer. A cancel is honoured only before the first write, because half a power
cycle would leave the machine off.

A BMC is *recognized* if an identifier that it reports, such as the UUID or serial, matches the machine. A *reference*
names a stored password; during a *rotation* (a password change) there are two. `contact` is the part of a command's
result that says what was learned about the BMC. A change *shows* once the BMC reports it on a read. *Silence* is a
request without an answer.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, TypeVar
from weakref import WeakValueDictionary

from bettercompute.daemon.handlers import HandlerCancelled, HandlerContext, HandlerFailed
from bettercompute.daemon.site.bmc.ipmi import IpmiBmc
from bettercompute.daemon.site.bmc.port import (
    AUTH,
    BAD_ANSWER,
    BUSY,
    NEW_PASSWORD_NEEDED,
    NOT_RECOGNIZED,
    REFUSED,
    UNREACHABLE,
    Bmc,
    BmcTimeout,
    BmcUnsupported,
    Power,
    Switch,
)
from bettercompute.daemon.site.bmc.redfish import RedfishBmc
from bettercompute.daemon.site.bmc.redfish_http import BodyRefused
from bettercompute.metal import bmc_address
from bettercompute.metal.bmc_identity import BmcIdentity, WrongMachine, recognize
from bettercompute.protocol import messages

__all__ = ["BmcControl", "Pace"]

_T = TypeVar("_T")
# A command ends this long before its timeout, so that its result can say what was learned.
_MARGIN_S: Final = 2.0
# A logout gets a fifth of the command's time, and at most this.
_LOG_OUT_S: Final = 20.0
_LOG_OUT_TRIES: Final = 2
_UNANSWERED_SWITCHES_MAX: Final = 2
# A BMC may answer with empty values once, as while it collects its inventory.
_BAD_ANSWERS_MAX: Final = 2
_WRONG_MACHINE: Final = "wrong-machine"
_POWER_UNCHANGED: Final = "power-unchanged"
# In these states a switch is not needed.
_REACHED_STATES: Final = {
    Switch.ON: {Power.ON, Power.POWERING_ON},
    Switch.OFF: {Power.OFF},
    Switch.SOFT_OFF: {Power.OFF, Power.POWERING_OFF},
}
# In these states a BMC may refuse the switch, or agree and do nothing.
_CONFLICTING_STATES: Final = {
    Switch.ON: {Power.POWERING_OFF},
    Switch.OFF: {Power.POWERING_ON, Power.POWERING_OFF},
    Switch.SOFT_OFF: {Power.POWERING_ON},
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Pace:
    """Timeouts and intervals for requests to BMCs."""

    pause_s: float = 1.0
    """The pause between two tries, and between two readings."""
    busy_s: float = 30.0
    """How long to retry a request while the BMC is busy."""
    power_s: float = 60.0
    """How long to wait for a power change to be accepted, and again for it to show.

    After one change, a BMC may refuse the next for 45 s.
    """
    shutdown_s: float = 20.0
    """How long to wait for a soft shutdown. If the system takes longer, the result says that it is still on."""
    setting_s: float = 4.0
    """How long to wait for an accepted setting to show."""
    password_s: float = 30.0
    """How long to wait for a new password to take effect. After that, the control plane keeps both passwords."""
    power_on_gap_s: float = 1.0
    """The gap between two power-ons, because machines that start together trip circuit breakers."""
    transition_s: float = 120.0
    """How long to wait for a machine to finish powering on or off, so that it can be switched."""
    silence_s: float = 180.0
    """How long a BMC may stay silent during a change of power. It may be restarting."""


@dataclass
class _Queue:
    """The commands for one BMC."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    silence: HandlerFailed | None = None
    """How the last command ended, if the BMC did not answer it."""


class BmcControl:
    """Implements `handlers.BmcCommands`. A site agent has one instance."""

    def __init__(self, pace: Pace | None = None) -> None:
        self._pace = pace or Pace()
        self._queues: WeakValueDictionary[str, _Queue] = WeakValueDictionary()
        self._next_power_on = 0.0
        self._viewers: dict[bmc_address.BmcAddress, IpmiBmc] = {}  # the current console viewer of each BMC

    async def status(
        self, context: HandlerContext, payload: messages.site.BmcStatusPayload, result: messages.site.BmcStatusResult
    ) -> None:
        """Read the power state."""
        async with self._visit(context, payload.bmc, result.contact) as visit:
            await visit.is_on()  # the reading goes into `result.contact`

    async def power(
        self, context: HandlerContext, payload: messages.site.BmcPowerPayload, result: messages.site.BmcPowerResult
    ) -> None:
        """Switch the machine, and wait until that shows."""
        async with self._visit(context, payload.bmc, result.contact, switches=True) as visit:
            was_on = await visit.is_on()
            result.power_before = result.contact.power
            match payload.action:
                case messages.site.POWER_ACTION_ON:
                    await self._switch_on(visit)
                case messages.site.POWER_ACTION_OFF:
                    await visit.switch_off(Switch.OFF)
                case messages.site.POWER_ACTION_SOFT_OFF:
                    await visit.switch_off(Switch.SOFT_OFF)
                case messages.site.POWER_ACTION_CYCLE:
                    await self._cycle(visit, payload, was_on=was_on)
                case _:
                    raise HandlerFailed("invalid-payload", f"this agent does not know power action {payload.action}")

    async def clean_up(
        self,
        context: HandlerContext,
        payload: messages.site.BootCleanUpPayload,
        result: messages.site.BootCleanUpResult,
    ) -> None:
        """Clear the boot override, if the machine has not used it up."""
        async with self._visit(context, payload.bmc, result.contact) as visit:
            await visit.clear_boot_override()
            await visit.is_on()  # the reading goes into `result.contact`

    async def rotate(
        self, context: HandlerContext, payload: messages.site.BmcRotatePayload, result: messages.site.BmcRotateResult
    ) -> None:
        """Give the account its next password, unless an earlier try has."""
        if not payload.bmc.next_password_ref:
            raise HandlerFailed("invalid-payload", "the command names no new password")
        async with self._visit(context, payload.bmc, result.contact, rotation=payload) as visit:
            if visit.needs_new_password:
                await visit.change_factory_password()
            elif result.contact.password_reference != payload.bmc.next_password_ref:
                await visit.change_password()

    async def console(
        self, context: HandlerContext, payload: messages.site.BmcConsolePayload, result: messages.site.BmcConsoleResult
    ) -> None:
        """Show the serial console. Other commands reach the BMC meanwhile, so that a boot can be watched."""
        async with self._visit(context, payload.bmc, result.contact) as visit:
            ipmi = await visit.ipmi_client()
        await ipmi.console(self._viewers)

    @contextlib.asynccontextmanager
    async def _visit(
        self,
        context: HandlerContext,
        target: messages.site.BmcTarget,
        contact: messages.site.BmcContact,
        *,
        rotation: messages.site.BmcRotatePayload | None = None,
        switches: bool = False,
    ) -> AsyncIterator[_Visit]:
        """Lock the BMC, log in, and refuse another machine's BMC. Log out however the command ends."""
        try:
            address = bmc_address.parse(target.url)
        except ValueError as error:
            raise HandlerFailed("invalid-payload", str(error)) from None
        visit = _Visit(context, address, target, contact, self._pace)
        references = [reference for reference in (target.next_password_ref, target.password_ref) if reference]
        # Other commands try the new password first, if there is one. A rotation has yet to set it, so it tries the old
        # one first, which avoids a failed login.
        if rotation:
            references.reverse()
        total_s = max(context.timeout_ms / 1000 - _MARGIN_S, _MARGIN_S)
        log_out_s = min(_LOG_OUT_S, total_s / 5)
        work_s = total_s - log_out_s
        try:
            async with asyncio.timeout(work_s) as limit, self._turn(address.url):
                try:
                    await visit.begin(references, rotation=rotation)
                    yield visit
                finally:
                    if not limit.expired():
                        limit.reschedule(None)  # a slow logout must not fail a command that has succeeded
                    await visit.log_out(log_out_s)
        except TimeoutError:
            message = f"{address.url} was too slow, or in use by other commands, for {work_s:.0f} s: try again"
            raise visit.explained(HandlerFailed(BUSY, message), switches=switches) from None
        except HandlerFailed as failure:
            raise visit.explained(failure, switches=switches) from None
        finally:
            contact.certificate_sha256 = visit.bmc.certificate_sha256
            contact.secure_boot = visit.bmc.secure_boot

    @contextlib.asynccontextmanager
    async def _turn(self, url: str) -> AsyncIterator[None]:
        """Wait until no other command uses this BMC, and hold its lock."""
        queue = self._queues.setdefault(url, _Queue())
        silence_before_wait = queue.silence
        async with queue.lock:
            # A new `silence` object means that the BMC timed out on another command while this one was queued. Fail at
            # once, so that commands for a dead BMC do not occupy the agent's execution slots.
            if queue.silence is not None and queue.silence is not silence_before_wait:
                raise HandlerFailed(UNREACHABLE, queue.silence.message)
            try:
                yield
            except HandlerFailed as failure:
                if failure.reason == UNREACHABLE:
                    queue.silence = HandlerFailed(UNREACHABLE, failure.message)
                raise

    async def _cycle(self, visit: _Visit, payload: messages.site.BmcPowerPayload, *, was_on: bool) -> None:
        """Switch off, then on: some BMCs have no power cycle, and some refuse a boot override during the self-test."""
        try:
            if was_on:
                await visit.switch_off(Switch.OFF, for_cycle=True)
            if payload.network_boot:
                await visit.set_network_boot(bios=payload.bios, uefi=payload.uefi)
        except HandlerFailed as failure:
            # Switch a machine that was running on again, unless a login was refused: more could lock the account.
            if visit.must_restore_power and failure.reason != AUTH:
                with contextlib.suppress(HandlerFailed):
                    await self._switch_on(visit)
            raise
        await self._switch_on(visit)

    async def _switch_on(self, visit: _Visit) -> None:
        if visit.power is Power.ON:
            return
        if not await visit.wait_out_transition(Switch.ON):
            raise HandlerFailed(
                _POWER_UNCHANGED,
                f"the machine is still powering off after {self._pace.transition_s:.0f} s: try again, or cut its "
                "power with `machines power NAME cycle`",
            )
        now = asyncio.get_running_loop().time()
        power_on_at = max(now, self._next_power_on)
        self._next_power_on = power_on_at + self._pace.power_on_gap_s
        await asyncio.sleep(power_on_at - now)
        await visit.switch(Switch.ON)


class _Visit:
    """One command's use of a BMC. It keeps `contact` up to date."""

    def __init__(
        self,
        context: HandlerContext,
        address: bmc_address.BmcAddress,
        target: messages.site.BmcTarget,
        contact: messages.site.BmcContact,
        pace: Pace,
    ) -> None:
        self.contact = contact
        self.needs_new_password = False
        self.power: Power | None = None
        """The last reading. None: there is none, or the BMC was asked to switch since."""
        self.must_restore_power = False
        """Whether this command cuts the power of a machine that it must switch on again."""
        self.bmc: Bmc = (
            IpmiBmc(context, address, user=target.user)
            if address.protocol == bmc_address.IPMI
            else RedfishBmc(address, target)
        )
        self._context = context
        self._target = target
        self._pace = pace
        self._passwords: dict[str, bytes] = {}
        self._has_logged_in = self._has_sent_switch = self._has_cut_power = self._has_repeated_login = False

    async def begin(self, references: Sequence[str], *, rotation: messages.site.BmcRotatePayload | None) -> None:
        """Log in, and compare the BMC with the machine."""
        try:
            await self._log_in_with_fallback(references)
            await self.check_identity()
        except HandlerFailed:
            # A BMC with its factory password may allow nothing but a password change. A rotation from that password
            # goes on, and compares the identity afterwards.
            if not (rotation and rotation.factory_password and self.needs_new_password):
                raise
        self._check_cancelled()

    async def _log_in_with_fallback(self, references: Sequence[str]) -> None:
        """Log in. If a Redfish BMC refuses Basic authentication, try again with a session.

        Every password is tried before that, so that a BMC that needs no session gets no extra failed login.
        """
        try:
            await self.log_in(references)
        except HandlerFailed as refusal:
            if refusal.reason != AUTH or not self.bmc.fall_back_to_sessions():
                raise
            try:
                await self.log_in(references)
            except HandlerFailed as failure:
                raise refusal if failure.reason == AUTH else failure from None

    async def log_in(self, references: Sequence[str]) -> None:
        """Try each password once. A rotation that has finished meanwhile may have deleted one of them."""
        refusal: HandlerFailed | None = None
        for reference in references:
            try:
                await self._with_retries(partial(self.bmc.log_in, await self._password(reference)))
            except HandlerFailed as failure:
                self.needs_new_password = failure.reason == NEW_PASSWORD_NEEDED
                if self.needs_new_password:
                    self.contact.password_reference = reference
                if failure.reason not in {AUTH, "secret-not-found"}:
                    raise
                # Prefer to report a refused login over a deleted secret.
                refusal = failure if refusal is None or failure.reason == AUTH else refusal
            else:
                self.contact.password_reference = reference
                self.needs_new_password = False
                self._has_logged_in = True
                return
        raise refusal or HandlerFailed(AUTH, "the BMC has no stored password: give it with `machines add`")

    async def log_out(self, seconds: float) -> None:
        """Close the session, if the BMC lets that be done in time. Otherwise the session expires by itself."""
        for _ in range(_LOG_OUT_TRIES):
            with contextlib.suppress(HandlerFailed, TimeoutError):
                async with asyncio.timeout(seconds / _LOG_OUT_TRIES):
                    return await self.bmc.log_out()
        return None

    async def check_identity(self) -> None:
        """Raise `wrong-machine` for another machine's BMC. MAC addresses are read only if nothing else matches."""
        identity = await self._with_retries(self.bmc.identity)
        with contextlib.suppress(WrongMachine):
            self.contact.recognized_by = self._recognize(identity)
        if self.contact.recognized_by:
            return
        further_mac_addresses = await self._with_retries(self.bmc.mac_addresses)
        identity = replace(identity, mac_addresses=identity.mac_addresses + further_mac_addresses)
        try:
            self.contact.recognized_by = self._recognize(identity)
        except WrongMachine as difference:
            raise HandlerFailed(
                _WRONG_MACHINE, f"{self._target.url} is another machine's BMC: {difference}. Correct the address"
            ) from None
        # Over IPMI the UUID may be the BMC's own GUID and not the machine's. Report it, so that it can be stored.
        if identity.uuids_may_be_its_own and identity.uuids:
            self.contact.guid = identity.uuids[0]

    def explained(self, failure: HandlerFailed, *, switches: bool) -> HandlerFailed:
        """Return a failure that also says what has become of the power, if the command `switches` it."""
        if self._is_left_off():
            # `contact.power` is empty while it is unknown whether the BMC has acted.
            ending = f"The machine {'is' if self.contact.power else 'may be'} left off: run `machines power NAME on`"
        elif self._is_power_unconfirmed():
            ending = "The BMC may have switched the machine: run `machines power NAME status`"
        elif switches and failure.reason in {BAD_ANSWER, BUSY, REFUSED, UNREACHABLE}:
            ending = f"The machine is {self.power.value}" if self.power else "The power was not changed"
        else:
            return failure
        return HandlerFailed(failure.reason, f"{failure.message}. {ending}")

    async def is_on(self) -> bool:
        """Read whether the machine has power."""
        return await self._with_retries(self._read_power) is not Power.OFF

    async def switch_off(self, how: Switch, *, for_cycle: bool = False) -> None:
        """Switch off a machine that was recognized."""
        self._require_recognized("switch off")
        self.must_restore_power = for_cycle
        if how is Switch.OFF and self.power in _CONFLICTING_STATES[how]:
            # A boot or a shutdown that hangs is a reason to cut the power, so that is tried before any waiting.
            try:
                await self._send(how)
            except HandlerFailed as failure:
                if failure.reason == AUTH:
                    raise
        await self.wait_out_transition(how)
        await self.switch(how)

    async def wait_out_transition(self, to: Switch) -> bool:
        """Wait while the machine is in a state in which a switch may be lost. Return whether it has left that."""

        async def has_ended() -> bool:
            if not self._has_sent_switch:
                self._check_cancelled()
            return await self._with_retries(self._read_power) not in _CONFLICTING_STATES[to]

        if self.power is not None and self.power not in _CONFLICTING_STATES[to]:
            return True
        return await self._poll_until(has_ended, self._pace.transition_s)

    async def switch(self, to: Switch) -> None:
        """Reach a power state. "Powering on" counts as on after the wait: some BMCs report it for a whole boot."""

        async def reached() -> bool:
            return await self._with_retries(self._read_power) is (Power.ON if to is Switch.ON else Power.OFF)

        await self._start_switching(to)
        if to is Switch.SOFT_OFF:
            await self._poll_until(reached, self._pace.shutdown_s)
        elif not await self._poll_until(reached, self._pace.power_s) and self.power not in _REACHED_STATES[to]:
            assert self.power is not None, "it has just been read"
            is_stuck = to is Switch.ON and self.power is Power.PAUSED
            raise HandlerFailed(
                _POWER_UNCHANGED,
                f"the BMC has agreed, but the machine is still {self.power.value} after {self._pace.power_s:.0f} s: "
                + ("restart it with `machines power NAME cycle`" if is_stuck else "see the BMC's event log"),
            )

    async def _start_switching(self, to: Switch) -> None:
        """Return when the BMC has agreed or acted. It may refuse to switch off what is off, so each try reads first."""

        async def send_if_needed() -> BmcTimeout | None:
            """Return a timeout instead of raising it, so that `_with_retries` does not send the switch again."""
            if await self._read_power() not in _REACHED_STATES[to]:
                try:
                    await self._send(to)
                except BmcTimeout as silence:
                    return silence
            return None

        async def has_acted() -> bool:
            return await self._with_retries(self._read_power) in _REACHED_STATES[to]

        for tries in itertools.count(1):
            try:
                silence = await self._with_retries(send_if_needed, at_least_s=self._pace.power_s)
            except HandlerFailed as failure:
                # The BMC may have acted on the request despite the failure.
                unread_since_request = self.power is None
                if unread_since_request and failure.reason not in {AUTH, UNREACHABLE}:
                    with contextlib.suppress(HandlerFailed):
                        if await self._read_power() in _REACHED_STATES[to]:
                            return
                raise
            # The request is not repeated at once. If the BMC then acted on both, the late one could undo a cycle.
            if silence is None or await self._poll_until(has_acted, self._pace.power_s):
                return
            if tries == _UNANSWERED_SWITCHES_MAX:
                raise silence

    async def _send(self, to: Switch) -> None:
        self._has_sent_switch = True
        self.power, self.contact.power, self.contact.power_detail = None, "", ""
        await self.bmc.switch(to)
        if to is Switch.OFF:
            self.contact.power = "off"  # unless a reading says otherwise
            self._has_cut_power = True

    async def _read_power(self) -> Power:
        self.power = power = await self.bmc.power()
        self._has_cut_power |= self._has_sent_switch and power is Power.OFF
        self.contact.power = "off" if power is Power.OFF else "on"
        self.contact.power_detail = "" if power in {Power.ON, Power.OFF} else power.value
        return power

    def _is_left_off(self) -> bool:
        """Return whether a power cycle has, or may have, switched the machine off and not yet on again."""
        return self.must_restore_power and self.power in {None, Power.OFF, Power.POWERING_OFF}

    def _should_retry_refusal(self, refusal: HandlerFailed) -> bool:
        """Return whether to repeat a refused request, because this command has cut the power and must restore it.

        A BMC may briefly lose its sessions and resources after a power-off. A login is repeated only once in a
        command, because the third wrong one may lock the account.
        """
        if not (self.must_restore_power and self._has_cut_power) or isinstance(refusal, BodyRefused | BmcUnsupported):
            return False
        if refusal.reason == AUTH and not self._has_repeated_login:
            self._has_repeated_login = True
            return True
        return refusal.reason == REFUSED

    def _is_power_unconfirmed(self) -> bool:
        return self._has_sent_switch and self.power is None

    def _is_changing_power(self) -> bool:
        return self._is_left_off() or self._is_power_unconfirmed()

    async def set_network_boot(self, *, bios: bool, uefi: bool = False) -> None:
        """Make the next boot one from the network."""
        await self._write_override(
            partial(self.bmc.set_network_boot, bios=bios, uefi=uefi),
            shows=self._boots_from_network,
            problem="the BMC has accepted the boot from the network, but does not show it: restart the BMC, or "
            "update it",
        )

    async def clear_boot_override(self) -> None:
        """Let the next boot follow the boot order."""

        async def cleared() -> bool:
            return not await self._boots_from_network()

        # Read twice: one answer with empty values must not leave the machine to boot from the network for ever.
        if await cleared() and await cleared():
            return
        problem = "the BMC keeps the boot from the network: clear it on its web page"
        await self._write_override(self.bmc.clear_boot_override, shows=cleared, problem=problem)

    async def _write_override(
        self, write: Callable[[], Awaitable[None]], *, shows: Callable[[], Awaitable[bool]], problem: str
    ) -> None:
        """Write the boot override, and judge success by reading it back, whatever the BMC has answered."""

        async def attempt() -> None:
            try:
                await write()
            except BmcTimeout:
                # The override is written again in any case, because it has several parts. Wait first, so that no
                # part of the unanswered write takes effect after the boot.
                await self._poll_until(shows, self._pace.power_s)
                raise

        failure = HandlerFailed("override-ignored", problem)
        try:
            await self._with_retries(attempt)
        except BmcTimeout as silence:
            failure = silence
        if not await self._poll_until(shows, self._pace.setting_s):
            raise failure

    async def change_password(self) -> None:
        """Set the next password. A login afterwards decides whether it worked, whatever the BMC answered."""
        self._require_recognized("change its password")
        await self._replace_password(self._target.password_ref, self._target.next_password_ref)

    async def change_factory_password(self) -> None:
        """Set the next password, which allows identifying the BMC. On another machine's BMC, restore the old one."""
        old, new = self._target.password_ref, self._target.next_password_ref
        await self._replace_password(old, new)
        await self.log_in([new])
        try:
            await self.check_identity()
        except HandlerFailed as failure:
            if failure.reason != _WRONG_MACHINE:
                raise
            try:
                await self._replace_password(new, old)
            except HandlerFailed:
                loss = ". It does not take its factory password back: reset that BMC"
                raise HandlerFailed(_WRONG_MACHINE, failure.message + loss) from None
            raise

    async def _replace_password(self, old: str, new: str) -> None:
        """Set the password `new`, and find out by logging in which of the two the BMC takes. Both are references."""
        password = await self._password(new)
        why_unchanged = HandlerFailed(
            REFUSED, "the BMC has accepted the new password, but still takes only the old one"
        )
        wait_s = self._pace.password_s
        self.contact.password_reference = ""  # which password is valid is unknown until a login succeeds
        try:
            await self._with_retries(partial(self.bmc.set_password, password))
        except BmcTimeout as silence:
            why_unchanged = silence
        except HandlerFailed as failure:
            if failure.reason == UNREACHABLE:
                raise
            why_unchanged = failure
            wait_s = 0  # after a clear refusal, there is no late change to wait for
        await asyncio.sleep(self._pace.pause_s)  # some BMCs answer before the password takes effect
        if not await self._login_is_refused(new):
            return
        # Three wrong logins in a row may lock the account. So poll a slow BMC with the old password until it refuses
        # that, and only then try the new one again.
        if why_unchanged.reason != AUTH and not await self._login_is_refused(old):
            if not await self._poll_until(partial(self._login_is_refused, old), wait_s):
                raise why_unchanged
            if not await self._login_is_refused(new):
                return
        raise HandlerFailed(
            AUTH,
            "the BMC has refused both passwords while it changed them, and both are kept: wait some minutes, because "
            "more wrong logins may lock the account, then run `machines power NAME status`",
        )

    async def ipmi_client(self) -> IpmiBmc:
        """Return an IPMI client for the same BMC, which the serial console needs."""
        self._require_recognized("show its console")
        if isinstance(self.bmc, IpmiBmc):
            return self.bmc
        assert isinstance(self.bmc, RedfishBmc), "there are two protocols"
        address = await self._with_retries(self.bmc.ipmi_address)
        if address is None:
            raise HandlerFailed(
                "ipmi-disabled", "the console needs IPMI, which this BMC does not offer: enable IPMI over LAN on it"
            )
        ipmi = IpmiBmc(self._context, address, user=self._target.user)
        await ipmi.log_in(await self._password(self.contact.password_reference))
        return ipmi

    def _check_cancelled(self) -> None:
        if self._context.cancelled.is_set():
            raise HandlerCancelled

    def _recognize(self, identity: BmcIdentity) -> str:
        target = self._target
        return recognize(target.machine, identity, other_serials=target.other_serials, guid=target.guid)

    def _require_recognized(self, action: str) -> None:
        if not self.contact.recognized_by:
            raise HandlerFailed(
                NOT_RECOGNIZED,
                f"{self._target.url} names nothing that is known of this machine, so it may switch on but not "
                f"{action}: add the machine with its serial, or inspect it",
            )

    async def _login_is_refused(self, reference: str) -> bool:
        """Try to log in, and return whether the BMC refuses this password."""
        self.contact.password_reference = ""
        try:
            await self.log_in([reference])
        except HandlerFailed as failure:
            if failure.reason not in {AUTH, NEW_PASSWORD_NEEDED}:
                raise
            return failure.reason == AUTH
        return False

    async def _boots_from_network(self) -> bool:
        return await self._with_retries(self.bmc.boots_from_network)

    async def _password(self, reference: str) -> bytes:
        if reference not in self._passwords:
            self._passwords[reference] = (await self._context.secret(reference)).rstrip(b"\r\n")
        return self._passwords[reference]

    async def _with_retries(self, call: Callable[[], Awaitable[_T]], *, at_least_s: float = 0) -> _T:
        """Retry a call after a transient fault, and once after a timeout. Retry longer during a change of power.

        A BMC that answers with a fault is retried until `busy_until`, and each silence renews that deadline. During a
        change of power, a silent BMC is retried until `silent_until`, which the first silence sets.
        """
        clock = asyncio.get_running_loop().time
        bad_answers = 0
        busy_s = max(self._pace.busy_s, at_least_s)
        busy_until = clock() + busy_s
        silent_until: float | None = None
        while True:
            try:
                return await call()
            except HandlerFailed as failure:
                if failure.reason != UNREACHABLE:
                    if failure.reason == BAD_ANSWER:
                        bad_answers += 1
                        is_transient = self._is_left_off() or bad_answers <= _BAD_ANSWERS_MAX
                    else:
                        is_transient = failure.reason == BUSY
                    may_retry = is_transient or self._should_retry_refusal(failure)
                    if not may_retry or clock() >= busy_until:
                        raise
                elif silent_until is None and (self._has_logged_in or isinstance(failure, BmcTimeout)):
                    # The first silence: retry once.
                    busy_until, silent_until = clock() + busy_s, clock() + self._pace.silence_s
                elif self._is_changing_power() and silent_until is not None and clock() < silent_until:
                    # Further silence during a change of power: the BMC may be restarting.
                    busy_until = clock() + busy_s
                else:
                    raise
            await asyncio.sleep(self._pace.pause_s)

    async def _poll_until(self, condition: Callable[[], Awaitable[bool]], seconds: float) -> bool:
        clock = asyncio.get_running_loop().time
        deadline = clock() + seconds
        while not await condition():
            if clock() >= deadline:
                return False
            await asyncio.sleep(self._pace.pause_s)
        return True
