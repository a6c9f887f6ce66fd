"""A BMC by Redfish. Paths and habits differ, so the client follows links and goes by what each resource says."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from typing import Final

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.site.bmc.port import AUTH, BAD_ANSWER, BUSY, NOT_RECOGNIZED, REFUSED, Switch
from bettercompute.daemon.site.bmc.redfish_http import RedfishHttp, Resource
from bettercompute.metal.bmc_address import IPMI, IPMI_PORT, BmcAddress
from bettercompute.metal.bmc_identity import BmcIdentity, WrongMachine, recognize
from bettercompute.protocol import messages
from bettercompute.protocol.addresses import PORT_MAX
from bettercompute.text.quoting import shown

__all__ = ["RedfishBmc"]

_ROOT: Final = "/redfish/v1"
_MEMBERS_MAX: Final = 64
_TARGET: Final = "BootSourceOverrideTarget"
_ENABLED: Final = "BootSourceOverrideEnabled"
_ON_STATES: Final = frozenset({"On", "PoweringOn", "PoweringOff", "Paused"})
# The first that the BMC lists is taken.
_RESET_TYPES: Final = {
    Switch.ON: ("On", "ForceOn", "PushPowerButton"),
    Switch.OFF: ("ForceOff",),
    Switch.SOFT_OFF: ("GracefulShutdown", "PushPowerButton"),
}


class RedfishBmc:
    """A `port.Bmc`."""

    def __init__(self, address: BmcAddress, target: messages.site.BmcTarget) -> None:
        self.secure_boot = False
        self._address = address
        self._target = target
        self._http = RedfishHttp(address, pin=target.certificate_sha256)
        self._root = self._system = Resource({})
        self._system_is_fresh = False

    @property
    def certificate_sha256(self) -> bytes:
        """The digest of the certificate that it has shown last."""
        return self._http.certificate_sha256

    async def log_in(self, password: bytes) -> None:
        """Find the machine's system, which is the first thing that needs a password."""
        if not self._root.path:
            # The root is public. So a web server that is no BMC gets no password, and a wrong one is sent only once.
            with _ignoring(AUTH):
                self._root = await self._http.get(_ROOT, logging_in=True)
                _required(self._root, "Systems")
        self._http.authorize(self._target.user, password)
        if not self._root.path:
            self._root = await self._http.get(_ROOT, logging_in=True)
        if self._system.path:
            self._system = await self._http.get(self._system.path, logging_in=True)
        else:
            self._system = await self._find_system()
        self._system_is_fresh = True

    async def identity(self) -> BmcIdentity:
        """Return what the system says of itself."""
        return _identity(self._system)

    async def mac_addresses(self) -> tuple[str, ...]:
        """Return the addresses of the system's network interfaces."""
        return await self._mac_addresses(self._system)

    async def is_on(self) -> bool:
        """Read the power state. The first call takes it from the login, which saves a slow request."""
        if not self._system_is_fresh:
            self._system = await self._http.get(self._system.path)
        self._system_is_fresh = False
        state = self._system.text("PowerState")
        if state != "Off" and state not in _ON_STATES:
            raise HandlerFailed(BAD_ANSWER, f"the BMC's power state is {shown(self._system.body.get('PowerState'))}")
        return state != "Off"

    async def switch(self, to: Switch) -> None:
        """Run the reset action."""
        action = _reset_action(self._system)
        allowed = action.texts("ResetType@Redfish.AllowableValues")
        if not allowed and (link := action.text("@Redfish.ActionInfo")):
            with _ignoring(REFUSED):
                for parameter in (await self._http.get(link)).parts("Parameters"):
                    if parameter.text("Name") == "ResetType":
                        allowed = parameter.texts("AllowableValues")
        reset_type = next((each for each in _RESET_TYPES[to] if each in allowed), _RESET_TYPES[to][0])
        await self._http.post(action.text("target"), {"ResetType": reset_type}, owner=self._system)

    async def set_network_boot(self, *, bios: bool) -> None:
        """Set the override. Its mode may be read-only, so that stays as it is."""
        del bios
        if link := self._system.link("SecureBoot"):
            with _ignoring(REFUSED, BAD_ANSWER):
                self.secure_boot = (await self._http.get(link)).body.get("SecureBootEnable") is True
        await self._override("Pxe", "Once")

    async def boots_from_network(self) -> bool:
        """Read the override, whether it is pending or applied."""
        boots = [holder.part("Boot") for holder in await self._override_holders()]
        return any(boot.text(_TARGET) == "Pxe" and boot.text(_ENABLED) != "Disabled" for boot in boots)

    async def clear_boot_override(self) -> None:
        """Disable the override."""
        if self._system.part("Boot").text(_ENABLED) != "Continuous":
            await self._override("None", "Disabled")
            return
        # A BMC that has made `Once` permanent may know no override at all, but only a first boot device.
        with _ignoring(REFUSED, BUSY):
            await self._override("None", "Disabled")
        if await self.boots_from_network():
            await self._override("Hdd", "Once")

    async def set_password(self, password: bytes) -> None:
        """Change the password of the account with our user name."""
        text = password.decode(errors="replace")
        self._http.conceal(text)
        service = await self._http.get(_required(self._root, "AccountService"))
        async for account in self._members(await self._http.get(_required(service, "Accounts"))):
            if account.text("UserName") == self._target.user:
                return await self._http.patch(account, {"Password": text})
        raise HandlerFailed(REFUSED, f"the BMC lists no account {shown(self._target.user)}: is it a local one?")

    async def ipmi_address(self) -> BmcAddress | None:
        """Return where the system's manager speaks IPMI, or None unless it says that it does."""
        managers = [each.text("@odata.id") for each in self._system.part("Links").parts("ManagedBy")]
        for manager in managers[:_MEMBERS_MAX]:
            with _ignoring(REFUSED):
                link = (await self._http.get(manager)).link("NetworkProtocol")
                ipmi = (await self._http.get(link)).part("IPMI").body if link else {}
                if ipmi.get("ProtocolEnabled") is True:
                    port = ipmi.get("Port")
                    port = port if isinstance(port, int) and 1 <= port <= PORT_MAX else IPMI_PORT
                    return BmcAddress(IPMI, self._address.host, port)
        return None

    async def _find_system(self) -> Resource:
        """A GPU server lists its baseboard too, which has no reset action. A chassis lists several machines."""
        listed = self._members(await self._http.get(_required(self._root, "Systems"), logging_in=True))
        systems = [system async for system in listed if _reset_action(system).text("target")]
        if not systems:
            raise HandlerFailed(BAD_ANSWER, "the BMC lists no system that can be switched")
        if len(systems) == 1:
            return systems[0]
        found: dict[str, list[Resource]] = {"uuid": [], "serial": [], "mac": [], "": []}
        for system in systems:
            said = replace(_identity(system), mac_addresses=await self._mac_addresses(system))
            with contextlib.suppress(WrongMachine):
                found[recognize(self._target.machine, said)].append(system)
        if not any(found.values()):
            return systems[0]  # the caller's check says how it differs
        for matches in found.values():
            if len(matches) == 1:
                return matches[0]
        raise HandlerFailed(
            NOT_RECOGNIZED, f"the BMC has {len(systems)} systems: add the machine with its serial, to tell which it is"
        )

    async def _mac_addresses(self, system: Resource) -> tuple[str, ...]:
        addresses: list[str] = []
        if link := system.link("EthernetInterfaces"):
            with _ignoring(REFUSED):
                async for interface in self._members(await self._http.get(link)):
                    addresses += interface.text("MACAddress"), interface.text("PermanentMACAddress")
        return tuple(addresses)

    async def _members(self, collection: Resource) -> AsyncIterator[Resource]:
        """Skip a member that cannot be read, such as a baseboard without power, unless none can."""
        links = [member.text("@odata.id") for member in collection.parts("Members")]
        links = [each for each in dict.fromkeys(links) if each][:_MEMBERS_MAX]
        refused = 0
        for each in links:
            try:
                yield await self._http.get(each)
            except HandlerFailed as failure:
                refused += 1
                if failure.reason != REFUSED or refused == len(links):
                    raise

    async def _override_holders(self) -> list[Resource]:
        """Return the objects that have the override. The last is the one to write to."""
        self._system = await self._http.get(self._system.path)
        if link := self._system.part("@Redfish.Settings").link("SettingsObject"):
            with _ignoring(REFUSED):
                settings = await self._http.get(link)
                if _TARGET in settings.part("Boot").body:
                    return [self._system, settings]
        return [self._system]

    async def _override(self, target: str, enabled: str) -> None:
        holders = await self._override_holders()
        await self._http.patch(holders[-1], {"Boot": {_TARGET: target, _ENABLED: enabled}})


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
