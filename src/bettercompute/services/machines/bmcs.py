"""How a command reaches a machine's BMC, and what the machine's row learns from its result. See docs/metal/bmc.md.

A *rotation* changes the BMC's password; until it has finished, the new one is in `bmc_next_password_ref`. A *candidate*
is a password that the BMC may have, from a rotation that was lost when the database was restored.
"""

from __future__ import annotations

import re
from typing import Any, Final

from google.protobuf.message import DecodeError

from bettercompute.delivery.commands import CommandState
from bettercompute.metal import bmc_address
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import BMC_POWER_KIND, BMC_ROTATE_KIND, KINDS
from bettercompute.services.machines import bmc_passwords
from bettercompute.services.node_signatures import is_result_signed
from bettercompute.services.secrets import machines as machine_secrets
from bettercompute.store import bmcs, machines
from bettercompute.store.commands import Command
from bettercompute.store.database import Transaction
from bettercompute.store.machines import Machine, MachineState

__all__ = ["address_of", "contact_of", "forget_erasures", "note", "note_boot", "target_of"]

_SHA256_BYTES: Final = 32
_GUID: Final = re.compile("[0-9a-f]{32}")


def address_of(text: str) -> bmc_address.BmcAddress | None:
    """Return a stored address. Earlier versions stored any text, so return None if it is invalid."""
    try:
        return bmc_address.parse(text)
    except ValueError:
        return None


def target_of(machine: Machine) -> messages.site.BmcTarget | None:
    """Return the BMC for a payload. None: the machine lacks its address, its user or its password."""
    address = address_of(machine.bmc)
    if address is None or not machine.bmc_user or not machine.bmc_password_ref:
        return None
    hardware = machine.hardware or messages.NodeInventory()
    mac_addresses = {_unique_mac_address(port) for port in hardware.network.interfaces if port.pci_address}
    serial = hardware.system.serial or machine.serial
    try_first, try_second = _login_order(machine)
    return messages.site.BmcTarget(
        url=address.url,
        user=machine.bmc_user,
        password_ref=try_second,
        next_password_ref=try_first,  # the agent begins with this field
        certificate_sha256=machine.bmc_certificate_sha256,
        other_serials=sorted({machine.serial, hardware.system.board_serial} - {serial, ""}),
        guid=machine.bmc_guid,
        machine=messages.MachineGuard(
            uuid=hardware.system.uuid,
            serial=serial,
            mac_addresses=[
                machine.mac_address,
                *sorted(mac_addresses - {machine.mac_address, "", "00:00:00:00:00:00"}),
            ],
        ),
    )


def _login_order(machine: Machine) -> tuple[str, str]:
    """Return the password references in the order to try them: the likelier first, as a BMC counts failed logins."""
    stored, new = machine.bmc_password_ref, machine.bmc_next_password_ref
    if machine.bmc_candidate_ref:
        return stored, machine.bmc_candidate_ref
    if new and machine.bmc_next_password_refused:
        return stored, new
    return new, stored  # `new` is empty unless a rotation is unfinished


def _unique_mac_address(port: messages.NetworkInterface) -> str:
    """Return a port's MAC address, or "" if it may not be unique, as on the USB link to a BMC."""
    address = port.permanent_mac_address or port.mac_address
    # These second hex digits mark a locally administered unicast address. cdc_* and rndis* are USB network drivers.
    is_assigned_locally = address[1:2] in {"2", "6", "a", "e"} and not port.permanent_mac_address
    return "" if is_assigned_locally or port.driver.startswith(("cdc_", "rndis")) else address


def contact_of(kind: str, result: bytes | None) -> messages.site.BmcContact:
    """Return what a result says of the BMC. It is empty if the result is missing or unreadable."""
    try:
        decoded: Any = KINDS[kind].result.FromString(result or b"")
    except DecodeError:
        return messages.site.BmcContact()
    contact: messages.site.BmcContact = decoded.contact
    return contact


async def note(transaction: Transaction, name: str, command: Command, *, accepts_certificate: bool = False) -> None:
    """Store what a command has learned of the BMC, even if it failed. A rotation needs `machines.lock` held.

    With `accepts_certificate`, the certificate that the BMC presented replaces the pinned one.
    """
    machine = await machines.get(transaction, name=name)
    address = None if machine is None else address_of(machine.bmc)
    # The machine may have been removed, or given another BMC address, since the command was sent.
    if machine is None or address is None or address.url != command.payload["bmc"]["url"]:
        return
    if command.reason == "wrong-machine":  # the BMC that has answered belongs to another machine
        return
    contact = contact_of(command.kind, command.result)
    if len(sha256 := contact.certificate_sha256) == _SHA256_BYTES:
        await bmcs.pin(transaction, name=name, bmc=machine.bmc, sha256=sha256, replace=accepts_certificate)
    if contact.power in {"on", "off"}:
        await bmcs.set_power(
            transaction, name=name, bmc=machine.bmc, power=contact.power, command_id=command.command_id
        )
    if _was_on_before(command):  # somebody has switched it on, so its system may have written to the erased disks
        await forget_erasures(transaction, machine)
    await _note_login(transaction, machine, command, contact.password_reference)


async def forget_erasures(transaction: Transaction, machine: Machine) -> None:
    """Invalidate the machine's wipe records, if it still has a system that may have run since the wipe."""
    if machine.erased_disks and machine.state is not MachineState.WIPED:
        await machines.set_erased(transaction, name=machine.name, disks=())


def _was_on_before(command: Command) -> bool:
    """Return whether a power command found the machine switched on. An unreadable result counts as on."""
    if command.kind != BMC_POWER_KIND:
        return False
    try:
        return messages.site.BmcPowerResult.FromString(command.result or b"").power_before == "on"
    except DecodeError:
        return True


async def note_boot(transaction: Transaction, name: str, command: Command) -> None:
    """Record the GUID of a BMC that reports nothing else to identify its machine.

    The command has booted this machine's ramdisk, which proves that the BMC belongs to it.
    """
    guid = contact_of(command.kind, command.result).guid
    if command.state is CommandState.SUCCEEDED and _GUID.fullmatch(guid):
        await bmcs.set_guid(transaction, name=name, guid=guid)


async def _note_login(transaction: Transaction, machine: Machine, command: Command, worked: str) -> None:
    """Delete the old password if a rotation's signed result names the new one. Else note which to try first.

    `worked` is the reference of the password that logged in, or empty.

    The result must be signed, because a gateway can forge an unsigned one. A login with the old password does not
    discard the new one, because the BMC may still apply it later. The exception is a password that is too long for the
    BMC.
    """
    old, new = machine.bmc_password_ref, machine.bmc_next_password_ref
    tried = {command.payload["bmc"].get(field, "") for field in ("password_ref", "next_password_ref")}
    has_login_result = bool(worked) or command.reason == "bmc-auth"  # "bmc-auth": the BMC refused every password
    if command.kind != BMC_ROTATE_KIND and has_login_result:
        await bmc_passwords.note_login(transaction, machine, tried=tried, worked=worked)
    is_about_open_rotation = bool(new) and tried == {old, new}
    if not is_about_open_rotation or worked not in tried:
        return
    if worked == new and command.kind == BMC_ROTATE_KIND and await is_result_signed(transaction, command):
        await bmcs.set_passwords(transaction, name=machine.name, password_ref=new, next_password_ref="")
        await machine_secrets.delete_referenced(transaction, [old])
        await bmc_passwords.end_search(transaction, machine)
    elif worked == old and command.reason == "bmc-password-too-long" and await is_result_signed(transaction, command):
        await bmc_passwords.abort_rotation_if_too_long(transaction, machine)
    else:  # keep both passwords, and let `_login_order` begin with the one that worked
        await bmcs.set_next_refused(transaction, name=machine.name, reference=new, refused=worked == old)
