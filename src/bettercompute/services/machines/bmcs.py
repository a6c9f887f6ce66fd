"""How a command reaches a machine's BMC, and what the machine's row learns from its result. See docs/bmc.md."""

from __future__ import annotations

from typing import Any, Final

from google.protobuf.message import DecodeError

from bettercompute.metal import bmc_address
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS
from bettercompute.store import bmcs, machines
from bettercompute.store.commands import Command
from bettercompute.store.database import Transaction
from bettercompute.store.machines import Machine

__all__ = ["address_of", "contact_of", "note", "target_of"]

_SHA256_BYTES: Final = 32


def address_of(text: str) -> bmc_address.BmcAddress | None:
    """Return a stored address. Earlier versions stored any text, and one that is no address counts as none."""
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
    ports = {port.permanent_mac_address for port in hardware.network.interfaces if port.pci_address}
    return messages.site.BmcTarget(
        url=address.url,
        user=machine.bmc_user,
        password_ref=machine.bmc_password_ref,
        next_password_ref=machine.bmc_next_password_ref,
        certificate_sha256=machine.bmc_certificate_sha256,
        machine=messages.MachineGuard(
            uuid=hardware.system.uuid,
            serial=hardware.system.serial or machine.serial,
            mac_addresses=[machine.mac_address, *sorted(ports - {machine.mac_address, "", "00:00:00:00:00:00"})],
        ),
    )


def contact_of(kind: str, result: bytes | None) -> messages.site.BmcContact:
    """Return what a result says of the BMC. It is empty if the result is missing or unreadable."""
    try:
        decoded: Any = KINDS[kind].result.FromString(result or b"")
    except DecodeError:
        return messages.site.BmcContact()
    contact: messages.site.BmcContact = decoded.contact
    return contact


async def note(transaction: Transaction, name: str, command: Command, *, accepts_certificate: bool = False) -> None:
    """Pin the first certificate and store the power that an ended command has found, whether it succeeded or not."""
    machine = await machines.get(transaction, name=name)
    address = None if machine is None else address_of(machine.bmc)
    if machine is None or address is None or address.url != command.payload["bmc"]["url"]:
        return
    if command.reason == "wrong-machine":
        return
    contact = contact_of(command.kind, command.result)
    if len(sha256 := contact.certificate_sha256) == _SHA256_BYTES:
        await bmcs.pin(transaction, name=name, bmc=machine.bmc, sha256=sha256, replace=accepts_certificate)
    if contact.power in {"on", "off"}:
        await bmcs.set_power(
            transaction, name=name, bmc=machine.bmc, power=contact.power, command_id=command.command_id
        )
