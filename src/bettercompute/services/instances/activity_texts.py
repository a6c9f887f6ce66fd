"""The sentences of the activity log that a customer sees for an instance.

They name no host, no staff member, and no reason that staff gave.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, Final

from bettercompute.delivery.differences import describe
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.text.quantities import format_bit_rate, format_period
from bettercompute.vms.network import blocks
from bettercompute.vms.outages import Cause, Outage
from bettercompute.vms.states import POWER_CUT

__all__: list[str] = []

CHANGES_OF_SETTINGS: Final = frozenset(
    f"instance.{verb}" for verb in ("set", "label", "firewall", "throttle", "change-address")
)

# Keyed by (action, detail). A row with a detail applies if the audit entry sets that detail, and must precede the
# action's general row. A new action is not shown until it has a row.
_REQUESTS: Final = {
    ("instance.create", "plan"): "created it from {image}, on the plan {plan}",
    ("instance.create", ""): "created it from {image}",
    ("instance.import", ""): "began to import it",
    ("instance.import-finish", ""): "finished its import",
    ("instance.start", "boot_iso"): "started it from the ISO {boot_iso}",
    ("instance.start", ""): "started it",
    ("instance.stop", "force"): "cut its power",
    ("instance.stop", ""): "shut it down",
    ("instance.restart", "boot_iso"): "restarted it from the ISO {boot_iso}",
    ("instance.restart", "force"): "restarted it without a shutdown",
    ("instance.restart", ""): "restarted it",
    ("instance.delete", ""): "deleted it",
    ("instance.rebuild", "restore"): "restored the backup {image}",
    ("instance.rebuild", ""): "reinstalled it from {image}",
    ("instance.rebuild-cancel", ""): "cancelled the reinstall or restore",
    ("instance.password", "user"): "set a new password for {user}",
    ("instance.password", ""): "set a new password",
    ("instance.rescue", "off"): "ended the rescue mode",
    ("instance.rescue", ""): "booted the rescue system {image}",
    ("instance.backup-cancel", ""): "cancelled a backup",
    ("instance.snapshot", "snapshot"): "took the snapshot {snapshot}",
    ("instance.snapshot", ""): "took a snapshot",
    ("instance.snapshot-remove", ""): "deleted the snapshot {snapshot}",
    ("instance.revert", ""): "reverted it to the snapshot {snapshot}",
    ("instance.revert-cancel", ""): "cancelled the revert",
    ("instance.attach-volume", ""): "attached the volume {volume}",
    ("instance.detach-volume", ""): "detached the volume {volume}",
    ("instance.grow-volume", ""): "grew the volume {volume}",
    ("instance.move", "live"): "began a live migration to another host",
    ("instance.move", ""): "began a migration to another host, with a restart",
    ("instance.move-cancel", ""): "cancelled the migration",
    ("instance.repair", ""): "recovered it on another host, from {image}",
    ("instance.failover", "stopped"): "moved it to another host with its disks, because its host had failed",
    ("instance.failover", ""): "restarted it on another host with its disks, because its host had failed",
    ("instance.transfer", ""): "transferred it to this account",
    ("instance.traffic-reset", ""): "reset its traffic counter",
    ("instance.firewall", ""): "changed its firewall {firewall}",
    ("instance.reverse-dns", "name"): "set the reverse DNS of {address} to {name}",
    ("instance.reverse-dns", ""): "reset the reverse DNS of {address}",
}
_TUNNELS: Final = {"serial": "opened its serial console", "log": "read its console log", "vnc": "opened its screen"}
_BACKUPS: Final = {
    WorkflowState.SUCCEEDED: "made the backup {}",
    WorkflowState.FAILED: "began the backup {}, which failed",
}
_STATES: Final = {
    "running": "It is running",
    "stopped": "It is stopped",
    "off": "It has powered itself off",
    "failed": "It has failed",
    "lost": "Its disks are lost",
    "deleted": "It is deleted",
}
_CAUSES: Final[Mapping[str, str]] = {
    Cause.HOST_REBOOT: "its host went down and booted again",
    Cause.HOST_LOST: "its host was lost",
    Cause.FAILOVER: "its host failed",
    Cause.COLD_MIGRATION: "of a migration with a restart",
    Cause.MIGRATION_PAUSE: "a live migration kept it paused",
    Cause.DISK_FULL: "its host's disk was full",
    Cause.DISK_LOST: "its disks were lost",
    Cause.POOL_UNREACHABLE: "its storage could not be reached",
    Cause.FROZEN: "its file systems stayed frozen",
    Cause.CRASHED: "it crashed",
    Cause.SNAPSHOT_REMOVAL: "of the removal of a snapshot",
}
# For a list: the sentence for an added value, and for a removed one.
_LISTS: Final = {
    "floating_addresses": ("assigned the floating IP {}", "unassigned the floating IP {}"),
    "ordered_addresses": ("added the extra IP address {}", "removed the extra IP address {}"),
    "blocked_addresses": ("null-routed {}", "lifted the null route of {}"),
    "ports": ("published {}", "unpublished {}"),
    "isos": ("inserted the ISO {}", "ejected the ISO {}"),
    "firewalls": ("attached the firewall {}", "detached the firewall {}"),
}
# For a switch: the sentence for turning it on, and for turning it off.
_SWITCHES: Final = {
    "suspended": ("suspended it", "lifted its suspension"),
    "protected": ("protected it", "lifted its protection"),
    "delete_protection": ("turned delete protection on", "turned delete protection off"),
    "freeze": ("turned freezing for backups on", "turned freezing for backups off"),
    "backups": ("turned backups on", "turned backups off"),
}
_HIDDEN_SETTINGS: Final = ("plan_version", "left_over")


def of_request(action: str, details: Mapping[str, Any], *, outcome: WorkflowState | None = None) -> str:
    """Return the sentence for an audit entry, or an empty text if the entry is not shown.

    `outcome` is the state of the backup, if the entry is a request for one.
    """
    if action == "instance.create" and not details.get("image"):  # earlier releases did not record the installer
        details = {**details, "image": "an ISO"}
    templates = (
        text for (name, detail), text in _REQUESTS.items() if name == action and (not detail or details.get(detail))
    )
    if template := next(templates, ""):
        sentence = template.format_map(defaultdict(str, details))
    elif action == "instance.backup":
        template = _BACKUPS.get(outcome or WorkflowState.RUNNING, "began the backup {}")
        sentence = template.format(details.get("image", ""))
    elif action == "tunnel.open":
        sentence = _TUNNELS.get(details.get("name", ""), "opened a tunnel to it")
    elif action in CHANGES_OF_SETTINGS:
        sentence = "; ".join(_changes(details))
    else:
        sentence = ""
    return sentence[:1].upper() + sentence[1:]


def of_state(payload: Mapping[str, Any]) -> str:
    """Return the sentence for a change of state, or an empty text if the audit entry of its request says enough."""
    state, reason = payload.get("state", ""), payload.get("reason", "")
    text = _STATES.get(state, "")
    if text and reason == POWER_CUT:
        return f"{text}; its power was cut, because it did not shut down in time"
    return f"{text}: {reason.replace('-', ' ')}" if reason and state == "failed" else text


def of_outage(outage: Outage) -> str:
    """Return how long an instance was down, and why."""
    because = f", because {_CAUSES[outage.cause]}" if outage.cause in _CAUSES else ""
    if outage.until_ms is None:
        return f"It is down{because}"
    return f"It was down for {format_period(outage.until_ms - outage.since_ms)}{because}"


def _changes(details: Mapping[str, Any]) -> Iterator[str]:
    """Yield a phrase for each changed setting, from an audit entry's old, new and requested values."""
    before, after, requested = (details.get(key) or {} for key in ("before", "after", "values"))
    without_sentence = {}
    for key, value in after.items():
        if key in _LISTS:
            yield from _list_changes(key, before=before, after=after)
        elif key in _SWITCHES:
            turned_on, turned_off = _SWITCHES[key]
            yield turned_on if value else turned_off
        elif key == "allow":  # its inbound rules
            if "firewalls" not in after:  # otherwise the sentence about the firewalls explains the new rules
                yield f"set its firewall to allow only {', '.join(value)}" if value else "removed its inbound rules"
        elif sentence := _value_change(key, value):
            yield sentence
        elif key not in _HIDDEN_SETTINGS:
            without_sentence[key] = value
    if without_sentence:
        yield f"changed {describe({'before': before, 'after': without_sentence})}"
    yield from (f"connected it to the private network {name}" for name in requested.get("join", ()))
    yield from (f"disconnected it from the private network {name}" for name in requested.get("leave", ()))
    if "routed" in requested:
        yield "connected it to a router" if requested["routed"] else "disconnected it from its router"
    if "backup_plan" in requested and "backups" not in after:  # the switch `backups` has its own sentence above
        yield "turned scheduled backups on" if requested["backup_plan"] else "turned scheduled backups off"


def _list_changes(key: str, *, before: Mapping[str, Any], after: Mapping[str, Any]) -> Iterator[str]:
    """Yield a sentence for each value that was added to a list, and then for each that was removed."""
    old, new = before.get(key) or (), after[key] or ()
    if key == "floating_addresses":  # this list includes the extra addresses, which have their own sentences
        old = [address for address in old if address not in (before.get("ordered_addresses") or ())]
        new = [address for address in new if address not in (after.get("ordered_addresses") or ())]
    has_prefixes = key in {"floating_addresses", "ordered_addresses"}
    added_text, removed_text = _LISTS[key]
    added = [value for value in new if value not in old]
    removed = [value for value in old if value not in new]
    for text, values in ((added_text, added), (removed_text, removed)):
        for value in values:
            yield text.format(blocks.format_prefix(value) if has_prefixes else value)


def _value_change(key: str, value: Any) -> str:
    """Return the sentence for a setting's new value. Empty: the setting has no sentence of its own."""
    if key == "title":
        return f'renamed it to "{value}"' if value else "removed its title"
    if key == "spread_group":
        return f"put it into the spread group {value}" if value else "took it out of its spread group"
    if key == "labels":
        return "changed its labels"
    if key == "throttle_bits_per_second":
        limited = f"limited its bandwidth to {format_bit_rate(value or 0)}, because the traffic allowance is used up"
        return limited if value else "lifted the limit for traffic above the allowance"
    return ""
