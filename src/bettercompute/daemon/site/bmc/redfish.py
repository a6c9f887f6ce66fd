"""A BMC by Redfish. Paths and behaviour differ by vendor, so the client follows the links in each resource.

A *system* is Redfish's resource for one machine. The *boot override* selects the device of the next boot, and its
*mode* is `UEFI` or `Legacy`. A *holder* is a resource with the boot override: the system, or its pending settings.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.site.bmc.port import (
    AUTH,
    BAD_ANSWER,
    BUSY,
    NOT_RECOGNIZED,
    PASSWORD_TOO_LONG,
    REFUSED,
    BmcUnsupported,
    Power,
    Switch,
)
from bettercompute.daemon.site.bmc.redfish_http import BodyRefused, PasswordExpired, RedfishHttp, Resource
from bettercompute.metal.bmc_address import IPMI, IPMI_PORT, BmcAddress
from bettercompute.metal.bmc_identity import BmcIdentity, WrongMachine, best_matches, recognize
from bettercompute.metal.bmc_password_length import SHORT_PASSWORD_CHARACTERS
from bettercompute.protocol import messages
from bettercompute.protocol.addresses import PORT_MAX
from bettercompute.text.quoting import shown

__all__ = ["RedfishBmc"]

_ROOT: Final = "/redfish/v1"
_MEMBERS_MAX: Final = 64
# A `MaxPasswordLength` below this, such as 0, means that there is no limit.
_PASSWORD_LIMIT_MIN: Final = 8
_TARGET: Final = "BootSourceOverrideTarget"
_ENABLED: Final = "BootSourceOverrideEnabled"
_MODE: Final = "BootSourceOverrideMode"
# A resource that a command can do without may fail in these ways.
_IGNORABLE_REASONS: Final = (REFUSED, BUSY, BAD_ANSWER)
_POWER_STATES: Final = {
    "On": Power.ON,
    "Off": Power.OFF,
    "PoweringOn": Power.POWERING_ON,
    "PoweringOff": Power.POWERING_OFF,
    "Paused": Power.PAUSED,
}
# In order of preference: the first type that the BMC allows is used.
_RESET_TYPES: Final = {
    Switch.ON: ("On", "ForceOn", "PushPowerButton"),
    Switch.OFF: ("ForceOff",),
    Switch.SOFT_OFF: ("GracefulShutdown", "PushPowerButton", "Off"),  # the last is HPE Cray's name for the first
}


class RedfishBmc:
    """The `port.Bmc` interface over Redfish. `target` has the login, and the identifiers of the expected machine."""

    def __init__(self, address: BmcAddress, target: messages.site.BmcTarget) -> None:
        self.secure_boot = False
        """Whether `set_network_boot` has found Secure Boot enabled."""
        self._address = address
        self._target = target
        self._http = RedfishHttp(address, pin=target.certificate_sha256)
        self._root = self._system = self._account_service = Resource({})  # an empty `path`: not read yet
        self._system_is_fresh = False  # the login has just read `_system`, and `power` has not used that reading
        self._expired_account = ""  # the path of our account, if the BMC has reported its password as expired
        self._sessions_link = ""  # empty: log in with Basic authentication

    @property
    def certificate_sha256(self) -> bytes:
        """The digest of the certificate that it has shown last."""
        return self._http.certificate_sha256

    async def log_in(self, password: bytes) -> None:
        """Find the machine's system, which is the first thing that needs a password."""
        if not self._root.path:
            # Read the public service root without a login first. Then a web server that is no BMC gets no password,
            # and a wrong password is sent only once.
            with _ignoring(AUTH):
                await self._read_root()
        try:
            if self._sessions_link:
                await self._http.open_session(self._sessions_link, self._target.user, password)
            else:
                self._http.authorize(self._target.user, password)
            if not self._root.path:
                await self._read_root()
            if self._system.path:
                self._system = await self._http.get(self._system.path, logging_in=True)
            else:
                self._system = await self._find_system()
        except PasswordExpired as expired:
            self._expired_account = expired.account
            raise
        self._system_is_fresh = True

    def fall_back_to_sessions(self) -> bool:
        """Use sessions, unless the BMC has offered Basic authentication: then it has refused the password itself."""
        if not self._http.asks_for_basic:
            self._sessions_link = self._root.part("Links").link("Sessions")
        return bool(self._sessions_link)

    async def log_out(self) -> None:
        """Close the session, if one is open."""
        await self._http.close_session()

    async def identity(self) -> BmcIdentity:
        """Return the system's identity. It is briefly empty while the BMC collects its inventory."""
        if not (self._system.text("UUID") or self._system.text("SerialNumber")):
            await self._read_system()
        return _identity(self._system)

    async def mac_addresses(self) -> tuple[str, ...]:
        """Return the addresses of the system's network interfaces."""
        return await self._mac_addresses(self._system)

    async def power(self) -> Power:
        """Read the power state. The first call takes it from the login, which saves a slow request."""
        if not self._system_is_fresh:
            await self._read_system()
        self._system_is_fresh = False
        state = _POWER_STATES.get(self._system.text("PowerState"))
        if state is None:
            raise HandlerFailed(BAD_ANSWER, f"the BMC's power state is {shown(self._system.body.get('PowerState'))}")
        return state

    async def is_on(self) -> bool:
        """Read whether the machine has power."""
        return await self.power() is not Power.OFF

    async def switch(self, to: Switch) -> None:
        """Run the reset action."""
        action = _reset_action(self._system)
        if not action.text("target"):
            raise HandlerFailed(BAD_ANSWER, "the BMC's system has no action that switches it")
        allowed = action.texts("ResetType@Redfish.AllowableValues")
        if not allowed and (link := action.text("@Redfish.ActionInfo")):
            with _ignoring(*_IGNORABLE_REASONS):
                for parameter in (await self._http.get(link)).parts("Parameters"):
                    if parameter.text("Name") == "ResetType":
                        allowed = parameter.texts("AllowableValues")
        preferred = _RESET_TYPES[to]
        reset_type = next((each for each in preferred if each in allowed), preferred[0])  # a BMC may list none
        if to is Switch.ON and self._system.text("PowerState") == "Paused":
            reset_type = "Resume" if "Resume" in allowed else "On"  # the button would shut it down
        try:
            await self._http.post(action.text("target"), {"ResetType": reset_type}, owner=self._system)
        except BodyRefused as refusal:
            if allowed and reset_type not in allowed:
                offered = shown(", ".join(allowed))
                raise BmcUnsupported(f"{refusal.message}. It lacks {reset_type}, and offers only {offered}") from None
            raise

    async def set_network_boot(self, *, bios: bool, uefi: bool = False) -> None:
        """Set one PXE boot. `bios` or `uefi` gives the machine's firmware; with neither, the mode is guessed."""
        if link := self._system.link("SecureBoot"):
            with _ignoring(*_IGNORABLE_REASONS):
                self.secure_boot = (await self._http.get(link)).body.get("SecureBootEnable") is True
        holders = await self._override_holders()
        if bios:
            mode = "Legacy"
        elif uefi:
            mode = "UEFI"
        else:
            mode = _guess_mode(holders)
        try:
            await self._write_override(holders, ["Pxe"], "Once", mode=mode)
        except BodyRefused:
            boots = [holder.part("Boot").body for holder in holders]
            lacks_override = all(boot and _TARGET not in boot for boot in boots)  # an empty `Boot` proves nothing
            if lacks_override:
                raise BmcUnsupported(
                    "the BMC has no boot override: put the network first in the machine's boot order, and work "
                    "without the BMC by `machines add NAME --bmc ''`"
                ) from None
            raise
        if not mode:  # the BMC reports no mode, and none was written
            return
        # Some BMCs fall back to `Legacy` with every write that names no mode, so read the mode back.
        holders = await self._override_holders()
        if _mode(holders) not in {"", mode}:
            with contextlib.suppress(BodyRefused):
                await self._write_override(holders, ["Pxe"], "Once", mode=mode)

    async def boots_from_network(self) -> bool:
        """Read the override, whether it is pending or applied."""
        return any(_is_from_network(holder.part("Boot")) for holder in await self._override_holders())

    async def clear_boot_override(self) -> None:
        """Disable the override. Some BMCs do that only while it has a target, so `Pxe` is tried after `None`."""
        holders = await self._override_holders()
        # A BMC that has turned `Once` into `Continuous` may have no real override, but only a first boot device. If
        # disabling does not work there, select the disk instead.
        is_permanent = self._system.part("Boot").text(_ENABLED) == "Continuous"
        with _ignoring(REFUSED, BUSY) if is_permanent else contextlib.nullcontext():
            await self._write_override(holders, ["None", "Pxe"], "Disabled", mode=_mode(holders))
        if is_permanent and await self.boots_from_network():
            await self._write_override(await self._override_holders(), ["Hdd"], "Once", mode=_mode(holders))

    async def set_password(self, password: bytes) -> None:
        """Change the password of the account with our user name."""
        text = password.decode(errors="replace")
        self._http.conceal(text)
        account = await self._find_account()
        # A BMC might also cut the password short, and then neither of the two stored ones would log in.
        limit = self._account_service.body.get("MaxPasswordLength")
        if isinstance(limit, int) and _PASSWORD_LIMIT_MIN <= limit < len(text):
            raise HandlerFailed(
                PASSWORD_TOO_LONG,
                f"the BMC takes passwords of up to {limit} characters, and the new one has {len(text)}: "
                + (
                    "rotate again, which derives a shorter one, or give a shorter `--password-file`"
                    if limit >= SHORT_PASSWORD_CHARACTERS
                    else "give a shorter one with `--password-file`"
                ),
            )
        try:
            await self._http.patch(account, {"Password": text})
        except BodyRefused as refusal:  # not caused by the machine's power-on self-test, so a retry cannot help
            advice = "Compare the new password with the BMC's rules for length and characters"
            raise HandlerFailed(REFUSED, f"{refusal.message}. {advice}") from None

    async def ipmi_address(self) -> BmcAddress | None:
        """Return where the system's manager speaks IPMI, or None unless it says that it does."""
        managers = [each.text("@odata.id") for each in self._system.part("Links").parts("ManagedBy")]
        for manager in managers[:_MEMBERS_MAX]:
            with _ignoring(*_IGNORABLE_REASONS):
                link = (await self._http.get(manager)).link("NetworkProtocol")
                ipmi = (await self._http.get(link)).part("IPMI").body if link else {}
                if ipmi.get("ProtocolEnabled") is True:
                    port = ipmi.get("Port")
                    port = port if isinstance(port, int) and 1 <= port <= PORT_MAX else IPMI_PORT
                    return BmcAddress(IPMI, self._address.host, port)
        return None

    async def _read_root(self) -> None:
        root = await self._http.get(_ROOT, logging_in=True)
        _required(root, "Systems")  # raises if the root has no such link
        self._root = root

    async def _read_system(self) -> None:
        self._system = await self._http.get(self._system.path)

    async def _find_account(self) -> Resource:
        if self._expired_account:
            return await self._http.get(self._expired_account)
        if not self._root.link("AccountService"):
            await self._read_root()
        self._account_service = service = await self._http.get(_required(self._root, "AccountService"))
        read_errors: list[HandlerFailed] = []
        async for account in self._members(await self._http.get(_required(service, "Accounts")), read_errors):
            if account.text("UserName") == self._target.user:
                return account
        problem = f"the BMC lists no account {shown(self._target.user)}: is it a local one?"
        # An account that was too busy to be read may be ours, so prefer that error, which the caller retries.
        raise next((failure for failure in read_errors if failure.reason == BUSY), HandlerFailed(BAD_ANSWER, problem))

    async def _find_system(self) -> Resource:
        """Find the machine's system.

        A chassis lists several systems. A GPU server also lists its baseboard, which has no reset action and is
        ignored. The search stops at a matching UUID, unless a similar system could share that UUID.
        """
        collection = await self._http.get(_required(self._root, "Systems"), logging_in=True)
        systems: dict[str, Resource] = {}  # those with a reset action, by path
        read_errors: list[HandlerFailed] = []
        unread_paths = set(_links(collection))
        async for system in self._members(collection, read_errors):
            unread_paths.remove(system.path)
            if _reset_action(system).text("target"):
                systems[system.path] = system
                has_same_uuid = self._match(_identity(system)) == "uuid"
                if has_same_uuid and not _has_twin(system.path, {*unread_paths, *systems}):
                    return system
        if not systems:
            raise next(iter(read_errors), HandlerFailed(BAD_ANSWER, "the BMC lists no system that can be switched"))
        return await self._choose_system(systems, unread_paths=unread_paths, read_errors=read_errors)

    async def _choose_system(
        self, systems: dict[str, Resource], *, unread_paths: set[str], read_errors: list[HandlerFailed]
    ) -> Resource:
        """Choose among the readable systems by UUID, serial and MAC addresses.

        The machine may also be one of the systems at `unread_paths`, whose reads failed with `read_errors`. Where that
        leaves the choice in doubt, one of these errors is raised.
        """
        first = next(iter(systems.values()))
        if len(systems) == 1 and not read_errors:
            return first
        candidates = {}  # the systems whose identifiers do not contradict the machine's
        for path, system in systems.items():
            identity = replace(_identity(system), mac_addresses=await self._mac_addresses(system))
            if self._match(identity) is not None:
                candidates[path] = identity
        if not candidates:
            if busy := [failure for failure in read_errors if failure.reason == BUSY]:
                raise busy[0]  # the busy system may be the machine's
            return first  # the caller's check says how it differs
        best = best_matches(self._target.machine, candidates, other_serials=self._target.other_serials)
        if len(best) != 1:
            raise HandlerFailed(
                NOT_RECOGNIZED,
                f"the BMC has {len(systems)} systems, and the machine's serial and MAC address do not single one out: "
                "add the machine with the serial and a MAC address that the BMC lists for its system",
            )
        chosen = candidates[best[0]]
        only_mac_addresses = BmcIdentity(mac_addresses=chosen.mac_addresses)
        matches_uuid_or_mac = self._match(chosen) == "uuid" or self._match(only_mac_addresses)
        if _has_twin(best[0], unread_paths) and not matches_uuid_or_mac:
            raise read_errors[0]  # the unreadable system may have the same serial
        return systems[best[0]]

    def _match(self, identity: BmcIdentity) -> str | None:
        """Return the kind of identifier by which a system matches the machine.

        Empty: there is nothing to compare. None: it is another machine.
        """
        try:
            return recognize(self._target.machine, identity, other_serials=self._target.other_serials)
        except WrongMachine:
            return None

    async def _mac_addresses(self, system: Resource) -> tuple[str, ...]:
        addresses: list[str] = []
        if link := system.link("EthernetInterfaces"):
            with _ignoring(*_IGNORABLE_REASONS):
                async for interface in self._members(await self._http.get(link), []):
                    addresses += interface.text("MACAddress"), interface.text("PermanentMACAddress")
        return tuple(addresses)

    async def _members(self, collection: Resource, read_errors: list[HandlerFailed]) -> AsyncIterator[Resource]:
        """Yield the readable members, and add the others' failures to `read_errors`. A baseboard may lack power."""
        for link in _links(collection):
            try:
                member = await self._http.get(link)
            except HandlerFailed as failure:
                if failure.reason not in _IGNORABLE_REASONS:
                    raise
                read_errors.append(failure)
            else:
                yield member

    async def _override_holders(self) -> list[Resource]:
        """Return the objects that have the override. The last is the one to write to."""
        await self._read_system()
        if link := self._system.part("@Redfish.Settings").link("SettingsObject"):
            with _ignoring(*_IGNORABLE_REASONS):
                settings = await self._http.get(link)
                if _TARGET in settings.part("Boot").body:
                    return [self._system, settings]
        return [self._system]

    async def _write_override(
        self, holders: Sequence[Resource], targets: Sequence[str], enabled: str, *, mode: str
    ) -> None:
        """Write the boot override, trying each combination of target and mode until the BMC accepts one.

        An unchanged mode is first left out, because some BMCs refuse it and others start a job for it. It is
        included in the next attempt, because still others demand it.
        """
        mode_fields = [{}, {_MODE: mode}] if mode else [{}]
        if _mode(holders) not in {"", mode}:  # the mode must change, so the first attempt includes it
            mode_fields.reverse()
        attempts = [{_TARGET: target, _ENABLED: enabled, **field} for target in targets for field in mode_fields]
        refusals = []
        for boot in attempts:
            try:
                return await self._http.patch(holders[-1], {"Boot": boot})
            except BodyRefused as refusal:
                refusals.append(refusal)
        # Prefer a BUSY refusal, which the caller retries.
        raise min(refusals, key=lambda refusal: refusal.reason != BUSY)


def _mode(holders: Sequence[Resource]) -> str:
    """Return the override's mode, a pending one first. Empty: the BMC has none."""
    return next(filter(None, (holder.part("Boot").text(_MODE) for holder in reversed(holders))), "")


def _guess_mode(holders: Sequence[Resource]) -> str:
    """Return the mode for a machine whose firmware is not known yet.

    Many BMCs of UEFI machines leave the factory with `Legacy`, so `Legacy` is kept only if there is a further sign of
    a BIOS. On an iDRAC the mode is the machine's own boot mode, and a write would change it permanently.
    """
    mode, boots = _mode(holders), [holder.part("Boot") for holder in holders]
    order, allowed = boots[0].texts("BootOrder"), boots[0].texts(f"{_MODE}@Redfish.AllowableValues")
    # UEFI boot entries are named like `Boot0003` or `0003`.
    has_bios_order = order and not any(re.fullmatch("(Boot)?[0-9A-Fa-f]{4}", entry) for entry in order)
    is_already_set_to_network = any(map(_is_from_network, boots))
    is_bios = has_bios_order or is_already_set_to_network or (allowed and "UEFI" not in allowed)
    return "UEFI" if mode == "Legacy" and not is_bios else mode


def _is_from_network(boot: Resource) -> bool:
    return boot.text(_TARGET) == "Pxe" and boot.text(_ENABLED) != "Disabled"


def _links(collection: Resource) -> list[str]:
    links = (member.text("@odata.id") for member in collection.parts("Members"))
    return [link for link in dict.fromkeys(links) if link][:_MEMBERS_MAX]


def _has_twin(path: str, others: Iterable[str]) -> bool:
    """Return whether another system's path differs from this one only in digits.

    The nodes of one blade have such paths, and may report the same UUID or serial. A GPU baseboard's path differs more.
    """
    return any(other != path and re.sub("[0-9]", "", other) == re.sub("[0-9]", "", path) for other in others)


def _identity(system: Resource) -> BmcIdentity:
    # Where `SerialNumber` is the board's, the system's is in `SKU`. Elsewhere that is a model number.
    return BmcIdentity(
        uuids=(system.text("UUID"),), serials=(system.text("SerialNumber"),), aliases=(system.text("SKU"),)
    )


def _reset_action(system: Resource) -> Resource:
    return system.part("Actions").part("#ComputerSystem.Reset")


def _required(resource: Resource, name: str) -> str:
    if link := resource.link(name):
        return link
    raise HandlerFailed(BAD_ANSWER, f"the BMC's {shown(resource.path)} has no link to {name}")


@contextlib.contextmanager
def _ignoring(*reasons: str) -> Iterator[None]:
    try:
        yield
    except HandlerFailed as failure:
        if failure.reason not in reasons:
            raise
