"""Show how the import of each VM goes, and how it has ended.

The source is the original VM. The way back is the list of commands that roll an import back.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Final, Literal

from bettercompute.cli import output
from bettercompute.cli.disk_copy import CopyState
from bettercompute.cli.instances import views
from bettercompute.cli.tables import Column
from bettercompute.text.quantities import format_size

__all__: list[str] = []

_DRY_RUN_NOTE: Final = "this was a dry run, and nothing was changed"
_PROGRESS_S: Final = 0.25
_PROGRESS_IN_A_LOG_S: Final = 60.0


@dataclass(slots=True, kw_only=True)
class Outcome:
    """What has happened to one VM so far. `--json` prints these fields."""

    source: str
    line: int | None = None
    """Its line number in the list."""
    # `ready`: the checks of a dry run or a rollback have passed. `reserved`: the instance exists. `copied`: the disks
    # are copied, but the source stays in service. `finished`: the instance has replaced the source. `returned`: the
    # import was rolled back. `unchanged`: a rollback has skipped this VM.
    result: Literal["ready", "reserved", "copied", "finished", "returned", "unchanged", "failed"] = "failed"
    instance: Mapping[str, Any] | None = None
    warnings: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    disk_bytes: Mapping[str, int] = field(default_factory=dict)
    """The sizes of the source's disks that are imported, with the boot disk first."""
    has_cloud_init_drive: bool = False
    hardware_changes: Sequence[str] = ()
    sent_bytes: int = 0
    downtime_ms: int | None = None
    predicted_downtime_ms: int | None = None
    """The predicted duration of the last pass over the disks, without the guest's shutdown and boot."""
    answers: Mapping[str, bool] = field(default_factory=dict)
    """Whether the guest has answered at each IP address. Empty: it was not probed."""
    way_back: Sequence[str] = ()
    """The commands that put the source into service again, once it is off."""

    def note(self, sentence: str) -> None:
        """Print a progress note."""
        output.note(self._with_prefix(sentence))

    def warn(self, sentence: str) -> None:
        """Keep a warning, and print it once."""
        if sentence not in self.warnings:
            self.warnings.append(sentence)
            output.note(f"warning: {self._with_prefix(sentence)}")

    def fail(self, sentence: str) -> None:
        """Keep an error, and print it."""
        self.result = "failed"
        self.errors.append(sentence)
        output.print_error(self._with_prefix(sentence))

    def _with_prefix(self, sentence: str) -> str:
        line = f"line {self.line}" if self.line else ""
        return output.one_line(": ".join(filter(None, (line, self.source, sentence))))


class Progress:
    """Shows the progress of a disk's copy: in one line on a terminal, and once a minute in a log."""

    def __init__(self, title: str) -> None:
        self._title = output.one_line(title)
        self._is_terminal = sys.stderr.isatty()
        self._pause_s = _PROGRESS_S if self._is_terminal else _PROGRESS_IN_A_LOG_S
        self._shown_at_s = time.monotonic()
        self._last_error = ""

    def show(self, state: CopyState) -> None:
        """Show the progress, at most once per interval, and report each new connection error."""
        # `waiting` is the error after which the copy is waiting to reconnect.
        if state.waiting and state.waiting != self._last_error:
            self.clear()
            output.note(f"{self._title}: {state.waiting}; trying again")
        self._last_error = state.waiting
        if time.monotonic() >= self._shown_at_s + self._pause_s:
            self._shown_at_s = time.monotonic()
            done = f"{format_size(state.done_bytes)} of {format_size(state.size_bytes)}"
            text = f"{self._title}: {done}, {format_size(state.sent_bytes)} sent"
            sys.stderr.write(f"\r{text}\x1b[K" if self._is_terminal else f"{text}\n")
            sys.stderr.flush()

    def clear(self) -> None:
        """Remove the line from a terminal."""
        if self._is_terminal:
            sys.stderr.write("\r\x1b[K")


def print_one(outcome: Outcome, *, json: bool, dry_run: bool = False) -> None:
    """Print the result for one VM."""
    if json:
        output.print_json(asdict(outcome))
        return
    if outcome.instance is not None and outcome.result == "ready":
        _print_preview(outcome, outcome.instance)
    elif outcome.instance is not None and outcome.result != "failed":
        output.console.print(views.summary(outcome.instance), markup=False)
    if dry_run:
        output.note(_DRY_RUN_NOTE)
    elif outcome.result == "copied":
        output.note("next: repeat the command to catch up, or add --finish to switch over")
    elif outcome.downtime_ms is not None:
        end = "the guest answered" if any(outcome.answers.values()) else "it began to boot"
        output.console.print(f"downtime: {_seconds(outcome.downtime_ms)}, from the shutdown until {end}")
    _print_way_back(outcome)


def _print_preview(outcome: Outcome, instance: Mapping[str, Any]) -> None:
    # `existed`: an earlier command has already begun this import.
    state = "would go on being imported" if instance["existed"] else "would be imported"
    output.console.print(views.summary({**instance, "state": state}), markup=False)
    boot_disk, *volumes = (f"{key}, {format_size(size)}" for key, size in outcome.disk_bytes.items())
    boot_disk_bytes = next(iter(outcome.disk_bytes.values()))
    is_grown = instance["disk_bytes"] > boot_disk_bytes
    output.print_facts(
        {
            "owner": instance["owner"] or "none",
            "plan": instance["plan"] or "none",
            "size": f"{output.pluralize(instance['vcpus'], 'vCPU')}, {format_size(instance['memory_bytes'])} memory",
            "boot disk": boot_disk + (f", grown to {format_size(instance['disk_bytes'])}" if is_grown else ""),
            "volumes": "\n".join(volumes),
            "cloud-init drive": "copied" if outcome.has_cloud_init_drive else "none",
            "other hardware": "\n".join(outcome.hardware_changes),
            "upstream sees": _upstream_macs(instance),
            "allow": ", ".join(instance["allow"]) or "no rules",
            "dhcp": "yes" if instance["dhcp"] else "no",
            "backup plan": instance["backup_plan"],
            "reference": instance["reference"],
        }
    )


def _upstream_macs(instance: Mapping[str, Any]) -> str:
    """Describe which MAC address the upstream network sees for each public IPv4 address. By default, the host's."""
    default_with_hint = (
        f"the host's MAC address; if it is the source's IP address, --upstream-mac uses {instance['mac_address']}"
    )
    return "\n".join(
        f"{address} with {mac or default_with_hint}" for address, mac in instance.get("upstream_macs", {}).items()
    )


def print_all(outcomes: Sequence[Outcome], *, dry_run: bool) -> None:
    """Print the results of a list, and the way back for each source that is off."""
    for outcome in outcomes:
        _print_way_back(outcome)
    columns: list[str | Column] = [
        *("line", "source", Column(name="result", state=True), "name", "node", "addresses"),
        _quantity("sent", "bytes", lambda size: format_size(size) if size else ""),
        _quantity("downtime", "ms", _seconds),
        *("owner", "plan", _quantity("disks", "bytes", lambda size: format_size(size) if size else ""), "cloud-init"),
        Column(name="error", text=True),
        _quantity("predicted", "ms", _seconds),
    ]
    output.print_table(columns, map(_cells, outcomes), empty="", order=("line", "source", "result", "name", "error"))
    if dry_run:
        output.note(_DRY_RUN_NOTE)


def _quantity(name: str, unit: str, show: Callable[[Any], str]) -> Column:
    """Return a numeric column. Piped output has plain numbers, so there the heading includes the unit."""
    return Column(name=name if output.on_terminal() else f"{name}_{unit}", show=show)


def _cells(outcome: Outcome) -> list[object]:
    """Return a row of the table, in the order of `columns` in `print_all`."""
    instance = outcome.instance or {}
    cloud_init = ("yes" if outcome.has_cloud_init_drive else "no") if instance else None
    return [
        *(outcome.line, outcome.source, outcome.result, instance.get("name"), instance.get("node_id")),
        *(",".join(instance.get("addresses", ())), outcome.sent_bytes, outcome.downtime_ms),
        *(instance.get("owner"), instance.get("plan"), sum(outcome.disk_bytes.values()) or None, cloud_init),
        "; ".join(outcome.errors),
        outcome.predicted_downtime_ms,
    ]


def _print_way_back(outcome: Outcome) -> None:
    if outcome.way_back:
        # The source platform's commands (`qm`, `virsh`) come last. An archive has none, so its list ends with ours.
        last_command = outcome.way_back[-1]
        by_hand = " # and then start the original VM" if last_command.startswith("better-compute") else ""
        outcome.note(f"the way back: {' && '.join(outcome.way_back)}{by_hand}")
        if last_command.startswith("virsh"):
            outcome.note("undefine its old domain before this host takes instances, or a migration to it will fail")


def _seconds(duration_ms: int | None) -> str:
    return "" if duration_ms is None else f"{duration_ms / 1000:,.1f} s"
