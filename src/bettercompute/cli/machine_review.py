"""Describe to an approver what a batch does to each machine. No field of a payload is left out.

An approver is a person who must sign a batch of destructive commands before nodes run it. A command for a physical
machine runs on the ramdisk that the machine has booted, or on the site agent that talks to its BMC.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence

from google.protobuf.json_format import MessageToDict

from bettercompute.pki.review import MachineReview
from bettercompute.protocol import messages
from bettercompute.text.quantities import format_size

__all__ = ["describe"]


def describe(machines: Sequence[MachineReview]) -> Iterator[str]:
    """Yield the lines of the description.

    They contain untrusted text from the control plane, so the caller must remove control characters.
    """
    first_machine_by_line: dict[str, str] = {}
    for machine in machines:
        yield f"  machine    {machine.name}"
        shown_identities: set[str] = set()
        for node_id, payload in machine.commands:
            # Each branch removes the fields that it has described. All remaining fields are then printed as JSON.
            unshown = MessageToDict(payload, preserving_proto_field_name=True)
            if isinstance(payload, messages.DiskWipePayload | messages.DeployImagePayload):
                identity = _identity(f"ramdisk {node_id}", payload.machine)
                if identity not in shown_identities:
                    shown_identities.add(identity)
                    yield f"    is       {identity}"
                yield _describe_disk_action(payload)
                for name in ("machine", "disks", "level", "image_sha256", "hostname", "with_bcd"):
                    unshown.pop(name, None)
            elif isinstance(payload, messages.site.BmcPowerPayload | messages.site.BmcRotatePayload):
                identity = _identity(f"BMC {payload.bmc.url} at agent {node_id}", payload.bmc.machine)
                if identity not in shown_identities:
                    shown_identities.add(identity)
                    yield f"    is       {identity}"
                yield _describe_bmc_action(payload)
                bmc_fields = unshown.pop("bmc", {})
                unshown = {f"bmc {name}": value for name, value in bmc_fields.items()} | unshown
                for name in ("action", "network_boot", "factory_password", "bmc url", "bmc machine"):
                    unshown.pop(name, None)
            elif isinstance(payload, messages.site.SiteHttpProxyPayload):
                yield f"    request  {unshown.pop('method', 'GET')} {unshown.pop('url', '')}, by agent {node_id}"
            else:
                yield f"    restart  node {node_id}"
            for name, value in unshown.items():
                # SSH keys and network configurations are long and usually the same for all machines. So print a value
                # only for the first machine that has it, and refer to that machine afterwards.
                text = f"{name} {json.dumps(value, ensure_ascii=True)}"
                first = first_machine_by_line.setdefault(text, machine.name)
                if first == machine.name:
                    yield f"             {text}"
                else:
                    yield f"             {name} as for {first}"


def _describe_bmc_action(payload: messages.site.BmcPowerPayload | messages.site.BmcRotatePayload) -> str:
    if isinstance(payload, messages.site.BmcRotatePayload):
        # `factory_password` allows the change even if the BMC identifies its machine only afterwards.
        suffix = ", before that has named its machine" if payload.factory_password else ""
        return f"    rotate   the password of its BMC{suffix}"
    action = str(MessageToDict(payload).get("action", "unspecified")).removeprefix("POWER_ACTION_")
    suffix = ", and boot from the network" if payload.network_boot else ""
    return f"    power    {action.lower().replace('_', '-')}{suffix}"


def _identity(place: str, guard: messages.MachineGuard) -> str:
    """Describe where a command goes, and the identifiers that the machine there must have."""
    facts = {"serial": guard.serial, "UUID": guard.uuid, "address": " or ".join(guard.mac_addresses)}
    return ", ".join([place, *(f"{name} {value}" for name, value in facts.items() if value)])


def _describe_disk_action(payload: messages.DiskWipePayload | messages.DeployImagePayload) -> str:
    disks = " and ".join(
        f"{' '.join(filter(None, (disk.serial, disk.wwn)))} ({format_size(disk.size_bytes)})" for disk in payload.disks
    )
    if isinstance(payload, messages.DiskWipePayload):
        level = MessageToDict(payload).get("level", "unspecified")
        return f"    wipe     {disks}, level {str(level).removeprefix('WIPE_LEVEL_').lower()}"
    with_or_without = "with" if payload.with_bcd else "without"
    return (
        f"    write    {disks}: image {payload.image_sha256.hex()}, as host {payload.hostname}, {with_or_without} bcd"
    )
