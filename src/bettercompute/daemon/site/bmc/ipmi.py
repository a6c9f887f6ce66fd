"""A BMC that speaks IPMI 2.0, by way of `ipmitool`.

Requests are raw where possible: the standard fixes their bytes, while ipmitool's options and texts differ between its
versions. Passwords reach ipmitool through pipes, never as arguments.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from collections.abc import Iterator
from typing import Final

from bettercompute.daemon.commands.programs import ProgramOutput
from bettercompute.daemon.handlers import HandlerContext, HandlerFailed, ProgramOutcome
from bettercompute.daemon.site.bmc.port import (
    AUTH,
    BAD_ANSWER,
    BUSY,
    REFUSED,
    RESPONSE_TIMEOUT_S,
    SILENCE_S,
    UNREACHABLE,
    BmcTimeout,
    Power,
    Switch,
)
from bettercompute.daemon.site.host import IPMITOOL_MISSING, find_ipmitool, search_path
from bettercompute.metal.bmc_address import BmcAddress
from bettercompute.metal.bmc_identity import BmcIdentity
from bettercompute.text.quoting import shown

__all__ = ["IpmiBmc"]

# Network function and command: IPMI 2.0, appendix G.
_GET_CHASSIS_STATUS: Final = b"\x00\x01"
_CHASSIS_CONTROL: Final = b"\x00\x02"
_SET_BOOT_OPTION: Final = b"\x00\x08"
_GET_BOOT_OPTION: Final = b"\x00\x09"
_GET_DEVICE_ID: Final = b"\x06\x01"
_GET_SYSTEM_GUID: Final = b"\x06\x37"
_SET_USER_PASSWORD: Final = b"\x06\x47"

# The data byte of Chassis Control for each switch.
_CONTROLS: Final = {Switch.OFF: 0, Switch.ON: 1, Switch.SOFT_OFF: 5}

# Table 28-14. Boot option 3 says when the BMC forgets the boot flags.
_FLAGS_EXPIRY: Final = 3
_NEVER_BY_TIMEOUT: Final = 0x08
# Boot option 5 is the boot flags: the override of the next boot.
_FLAGS: Final = 5
_VALID, _EFI = 0x80, 0x20  # bits of the first data byte
_DEVICE, _NETWORK = 0x3C, 0x04  # the second data byte: the mask of the boot device, and the value for PXE

# Table 22-35: the operation "set password", and the password's length. Not every BMC accepts the 20-byte form.
_SET_PASSWORD, _NEW_PASSWORD_BYTES = 2, 16

_USER_BYTES_MAX: Final = 16
_PASSWORD_BYTES_MAX: Final = 20
# ipmitool reads a password only up to the first NUL, tab or line break.
_PASSWORD: Final = re.compile(rb"[^\0\t\r\n]{1,%d}" % _PASSWORD_BYTES_MAX)

# Both cipher suites encrypt. New BMCs may have only the first, and old ones only the second. The suite is always
# named, because ipmitool otherwise waits for seconds in each run if the BMC does not list its suites.
_CIPHER_SUITE, _OLDER_CIPHER_SUITE = 17, 3

_OUTPUT_BYTES_MAX: Final = 64 * 1024

# ipmitool's error lines, and the reason for each. The first match wins.
_FAILURES: Final = (
    (BUSY, re.compile(r".*(insufficient resources|rsp=0x(c0|c3|d1|d2|d5)\)).*")),
    (UNREACHABLE, re.compile(r".*RAKP \d message indicates an error : in(active|valid) session ID.*")),
    (AUTH, re.compile(r".*RAKP \d (HMAC is invalid|message (indicates an error|has invalid)).*")),
    (REFUSED, re.compile(r".*(rsp=0x|open session response|not support IPMI v2|SOL payload).*")),
    # After a lost packet of the login, ipmitool still asks for its privilege level, in a session that does not exist.
    (UNREACHABLE, re.compile(r"no response from RAKP.*(?=(?s:.*)Unable to establish)")),
    (UNREACHABLE, re.compile(r".*Privilege Level to \w+ failed$", re.MULTILINE)),
    (REFUSED, re.compile(r".*Privilege Level to.*")),
    (UNREACHABLE, re.compile(r".*(Address lookup for|Unable to establish|Unable to send RAW|No response).*")),
)
# After these errors, ipmitool has not sent the request.
_NO_SESSION: Final = re.compile(rb"Address lookup for|Unable to establish")
# `fru print` writes this to its standard output if the BMC does not answer.
_NO_INVENTORY_ANSWER: Final = b"Device not present (No Response)"

# The seconds after which ipmitool sends a packet again. It gives up after about five times that. Each lost packet
# costs that wait, so the longer interval is used only after the BMC has been too slow once.
_RESEND_S, _SLOW_RESEND_S = 2, 10

# ipmitool ends its console when its input ends, and then frees it for the next viewer. A signal would leave it taken.
# So this wrapper ignores SIGTERM, and connects ipmitool to two pipes.
_CONSOLE_SCRIPT: Final = 'trap "" TERM; exec "$@" </dev/fd/{stdin} >/dev/fd/{stdout}'
# This console is read-only, so the banner's advice about keys would mislead.
_CONSOLE_BANNER: Final = re.compile(rb"\A\[SOL Session operational[^\n]*\n")
# The console ends this long before its command would time out.
_CONSOLE_MARGIN_S: Final = 20.0


class IpmiBmc:
    """Implements `port.Bmc`. Each request is a run of ipmitool, with a session of its own."""

    certificate_sha256: Final = b""
    """Empty, because IPMI has no TLS certificate."""
    secure_boot: Final = False

    def __init__(self, context: HandlerContext, address: BmcAddress, *, user: str) -> None:
        self._context = context
        self._address = address
        self._user = user
        self._password = b""
        self._cipher_suite = _CIPHER_SUITE
        self._is_slow = False
        self._displaced = asyncio.Event()  # a newer viewer wants the console
        self._console_released = asyncio.Event()
        self._console_until = asyncio.get_running_loop().time() + context.timeout_ms / 1000 - _CONSOLE_MARGIN_S

    async def log_in(self, password: bytes) -> None:
        """Try a password once. A BMC refuses a cipher suite before it sees the account, so that is no failed login."""
        if len(self._user.encode()) > _USER_BYTES_MAX or not _PASSWORD.fullmatch(password):
            raise HandlerFailed(
                AUTH,
                f"IPMI takes a user of up to {_USER_BYTES_MAX} bytes and a password of 1 to {_PASSWORD_BYTES_MAX} "
                "without tabs or line breaks: give the machine such an account with `machines add`",
            )
        self._password = password
        outcome = await self._run(*_raw(_GET_DEVICE_ID))
        if outcome.exit_code and b"in open session response" in outcome.stderr:  # the BMC lacks the cipher suite
            self._cipher_suite = _OLDER_CIPHER_SUITE
            outcome = await self._run(*_raw(_GET_DEVICE_ID))
        self._output_or_raise(outcome)

    def fall_back_to_sessions(self) -> bool:
        """Return False: IPMI has one kind of login."""
        return False

    async def log_out(self) -> None:
        """Do nothing: ipmitool closes its own sessions."""

    async def identity(self) -> BmcIdentity:
        """Return the system's GUID and the serials of its inventory (FRU). A BMC may lack either."""
        uuids: tuple[str, ...] = ()
        with _unless_refused():
            uuids = ((await self._request(_GET_SYSTEM_GUID, answer_bytes=16)).hex(),)
        # ipmitool fails if any area of the inventory is missing or damaged, and still prints the others.
        outcome = await self._run("fru", "print", "0")
        if outcome.timed_out or _NO_SESSION.search(outcome.stderr) or _NO_INVENTORY_ANSWER in outcome.stdout:
            self._is_slow = True  # try once more, with longer timeouts
            outcome = await self._run("fru", "print", "0")
        inventory = outcome.stdout.decode(errors="replace")
        # The chassis' serial is left out, because several machines may share a chassis.
        product, board = (
            tuple(re.findall(rf"^ {area} Serial +: (.*)$", inventory, re.MULTILINE)) for area in ("Product", "Board")
        )
        # The GUID may be the BMC's own, and the board's serial may not be the machine's: a mismatch proves nothing.
        return BmcIdentity(uuids=uuids, uuids_may_be_its_own=True, serials=product, aliases=board)

    async def mac_addresses(self) -> tuple[str, ...]:
        """Return none: IPMI knows only the BMC's own."""
        return ()

    async def power(self) -> Power:
        """Read the power state."""
        return Power.ON if await self.is_on() else Power.OFF

    async def is_on(self) -> bool:
        """Read whether the machine has power."""
        status = await self._request(_GET_CHASSIS_STATUS, answer_bytes=3)
        return bool(status[0] & 1)

    async def switch(self, to: Switch) -> None:
        """Ask for a change of power."""
        await self._request(_CHASSIS_CONTROL, _CONTROLS[to])

    async def set_network_boot(self, *, bios: bool, uefi: bool = False) -> None:
        """Set the override, as `chassis bootdev pxe` does, with `options=efiboot` unless `bios`."""
        del uefi  # unknown firmware, with neither flag set, is treated as UEFI
        # Otherwise the BMC forgets the override unless the machine is powered on within a minute.
        with _unless_refused():
            await self._request(_SET_BOOT_OPTION, _FLAGS_EXPIRY, _NEVER_BY_TIMEOUT)
        await self._request(_SET_BOOT_OPTION, _FLAGS, _VALID if bios else _VALID | _EFI, _NETWORK, 0, 0, 0)

    async def boots_from_network(self) -> bool:
        """Read the override's device. Not every BMC reports the bit that says whether it is valid."""
        answer = await self._request(_GET_BOOT_OPTION, _FLAGS, 0, 0, answer_bytes=4)
        return answer[3] & _DEVICE == _NETWORK  # two bytes of header precede the data bytes

    async def clear_boot_override(self) -> None:
        """Ask that the next boot follows the boot order."""
        await self._request(_SET_BOOT_OPTION, _FLAGS, 0, 0, 0, 0, 0)

    async def set_password(self, password: bytes) -> None:
        """Change the account's password."""
        if len(password) > _NEW_PASSWORD_BYTES or not _PASSWORD.fullmatch(password):
            raise HandlerFailed(REFUSED, f"IPMI sets a password of 1 to {_NEW_PASSWORD_BYTES} bytes on one line")
        accounts = self._output_or_raise(await self._run("-c", "user", "list", admin=True))
        account = re.search(rf"^([0-9]{{1,2}}),{re.escape(self._user)},", accounts, re.MULTILINE)
        if account is None:
            raise HandlerFailed(REFUSED, f"{self._address.url} does not list {shown(self._user)} among its accounts")
        request = (
            _SET_USER_PASSWORD + bytes([int(account[1]), _SET_PASSWORD]) + password.ljust(_NEW_PASSWORD_BYTES, b"\0")
        )
        # `exec` reads the request from a pipe, which keeps the new password out of the argument list.
        with _pipe_with(" ".join(_raw(request)).encode() + b"\n") as script:
            self._output_or_raise(await self._run("exec", f"/dev/fd/{script}", admin=True, inherited=(script,)))

    async def console(self, viewers: dict[BmcAddress, IpmiBmc]) -> None:
        """Send the serial console as live output, until the command is cancelled or has nearly timed out.

        A BMC has one console, and the newest viewer gets it. `viewers` has the current viewer of each BMC. The older
        viewer must leave first, because its ipmitool closes the console on exit, even if another viewer has it by then.
        """
        older = viewers.get(self._address)
        viewers[self._address] = self
        try:
            if older is not None:
                await older.leave_console()
            await self._run_console()
        finally:
            self._console_released.set()
            if viewers.get(self._address) is self:
                del viewers[self._address]

    async def leave_console(self) -> None:
        """End `console`, and return when it has ended."""
        self._displaced.set()
        await self._console_released.wait()

    async def _run_console(self) -> None:
        # The BMC keeps its console reserved for a viewer that has vanished, so release it. The command fails
        # harmlessly if the console is free.
        await self._run("sol", "deactivate", admin=True)
        stdin_read, stdin_write = os.pipe()
        stdout_read, stdout_write = os.pipe()
        showing = asyncio.create_task(self._show(ProgramOutput(stdout_read)))
        ending = asyncio.create_task(self._wait_for_end())
        ending.add_done_callback(lambda _: os.close(stdin_write))  # the end of its input ends ipmitool
        try:
            outcome = await self._run(
                *("sol", "activate"),
                admin=True,
                wrapper=("sh", "-c", _CONSOLE_SCRIPT.format(stdin=stdin_read, stdout=stdout_write), "sh"),
                inherited=(stdin_read, stdout_write),
                timeout_s=self._context.timeout_ms / 1000,
                heeds_cancel=True,
            )
            ended_by_us = ending.done()
        finally:
            ending.cancel()
            os.close(stdin_read)
            os.close(stdout_write)
            await showing
        if self._displaced.is_set():
            raise HandlerFailed("console-closed", "a BMC has one console, and a newer `machines console` has taken it")
        if ended_by_us:
            return
        if outcome.exit_code == 0 or b"closed by BMC" in outcome.stderr:
            raise HandlerFailed("console-closed", f"{self._address.url} has closed its console: open it again")
        raise self._failure(outcome)

    async def _wait_for_end(self) -> None:
        left_s = self._console_until - asyncio.get_running_loop().time()
        waiters = [asyncio.ensure_future(waiter.wait()) for waiter in (self._context.cancelled, self._displaced)]
        try:
            await asyncio.wait(waiters, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for waiter in waiters:
                waiter.cancel()

    async def _show(self, display: ProgramOutput) -> None:
        with contextlib.closing(display):
            while data := await display.read():
                await self._context.output(_CONSOLE_BANNER.sub(b"", data))

    async def _request(self, command: bytes, *data: int, answer_bytes: int = 0) -> bytes:
        """Return the answer's data, which has at least `answer_bytes`."""
        printed = self._output_or_raise(await self._run(*_raw(command + bytes(data))))
        with contextlib.suppress(ValueError):
            if len(answer := bytes.fromhex(printed)) >= answer_bytes:
                return answer
        raise HandlerFailed(
            BAD_ANSWER, f"{self._address.url} has answered the request {command.hex(' ')} with {shown(printed.strip())}"
        )

    async def _run(
        self,
        *arguments: str,
        admin: bool = False,
        wrapper: tuple[str, ...] = (),
        inherited: tuple[int, ...] = (),
        timeout_s: float | None = None,
        heeds_cancel: bool = False,
    ) -> ProgramOutcome:
        """Run ipmitool. By default a cancel does not stop it: `control.py` checks for one at safe points."""
        program = find_ipmitool()
        if program is None:
            raise HandlerFailed("no-ipmitool", IPMITOOL_MISSING)
        resend_s, limit_s = (_SLOW_RESEND_S, RESPONSE_TIMEOUT_S) if self._is_slow else (_RESEND_S, SILENCE_S)
        with _pipe_with(self._password) as password:
            return await self._context.run_program(
                (
                    *wrapper,
                    program,
                    *("-I", "lanplus", "-H", self._address.host, "-p", str(self._address.port)),
                    *("-C", str(self._cipher_suite), "-U", self._user, "-f", f"/dev/fd/{password}"),
                    # A supplier may hand out only an operator's account, which is enough for power and booting.
                    *("-L", "ADMINISTRATOR" if admin else "OPERATOR"),
                    # Only with -v does it tell a wrong password from silence.
                    *("-N", str(resend_s), "-R", "2", "-v"),
                    *arguments,
                ),
                environment={"PATH": search_path(), "LC_ALL": "C"},
                timeout_ms=round((timeout_s or limit_s) * 1000),
                limit_bytes=_OUTPUT_BYTES_MAX,
                keep_last=True,
                inherited=(password, *inherited),
                heeds_cancel=heeds_cancel,
            )

    def _output_or_raise(self, outcome: ProgramOutcome) -> str:
        """Return ipmitool's standard output, or raise its failure."""
        if outcome.exit_code:
            failure = self._failure(outcome)
            if failure.reason == UNREACHABLE:
                self._is_slow = True
            raise failure
        return outcome.stdout.decode(errors="replace")

    def _failure(self, outcome: ProgramOutcome) -> HandlerFailed:
        """Return the error of a failed run. Quote only known lines: with -v, others may show a password's bytes."""
        url = self._address.url
        reason, line = _classify_failure(outcome)
        # The request may have been sent, so the BMC may have acted on it. `BmcTimeout` tells the caller that.
        if reason == UNREACHABLE and not _NO_SESSION.search(outcome.stderr):
            return BmcTimeout(f"{url} has not answered a request in time: try again, or restart the BMC")
        sentences = {
            AUTH: f"{url} has refused the login of {shown(self._user)}: correct user and password with `machines add`",
            UNREACHABLE: f"{url} does not answer: check the address, and that IPMI over LAN is switched on there",
            BUSY: f"{url} is busy",
            REFUSED: f"{url} has refused a request of {shown(self._user)}",
            BAD_ANSWER: f"ipmitool has ended with the status {outcome.exit_code} while it spoke to {url}",
        }
        if reason == UNREACHABLE and "Privilege Level" in line:
            fix = "check the account's privilege on the LAN channel and for the cipher suite, or use Redfish"
            sentences[reason] = f"{url} answers, but falls silent at the end of the login: {fix}"
        return HandlerFailed(reason, sentences[reason] + (f" (ipmitool: {line})" if line else ""))


def _classify_failure(outcome: ProgramOutcome) -> tuple[str, str]:
    """Return the reason for a failed run, and the line of ipmitool that shows it. The line is empty if none matches."""
    stderr = outcome.stderr.decode(errors="replace")
    for reason, pattern in _FAILURES:
        if match := pattern.search(stderr):
            return reason, match[0].strip("> \r")
    return UNREACHABLE if outcome.timed_out else BAD_ANSWER, ""


def _raw(request: bytes) -> tuple[str, ...]:
    return ("raw", *(f"{byte:#04x}" for byte in request))


@contextlib.contextmanager
def _pipe_with(data: bytes) -> Iterator[int]:
    """Yield a file descriptor from which a few bytes can be read once."""
    reading, writing = os.pipe()
    try:
        with os.fdopen(writing, "wb") as file:
            file.write(data)
        yield reading
    finally:
        os.close(reading)


@contextlib.contextmanager
def _unless_refused() -> Iterator[None]:
    """Go on if the BMC does not know an optional request."""
    try:
        yield
    except HandlerFailed as failure:
        if failure.reason != REFUSED:
            raise
