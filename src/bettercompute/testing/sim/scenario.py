"""Scenarios: TOML files with the size of a simulation, its work, and its faults with their rates."""

from __future__ import annotations

import math
import random
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from importlib import resources
from pathlib import Path
from typing import Any

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text import files as text_files
from bettercompute.text import spelling

Range = tuple[float, float]
DEFAULT = "all"


@dataclass(frozen=True, slots=True, kw_only=True)
class Fleet:
    """The size of the fleet and its limits."""

    nodes: int = 6
    """The number of FakeDaemons."""
    daemons: int = 0
    """The number of nodes that run the real bcd, with a journal on disk."""
    agents: int = 0
    """The number of storage agents, which also run the real bcd."""
    gateways: int = 2
    workers: int = 1
    streams_max: int = 5_000
    handshakes_per_s: float = 200
    certificate_life_s: float = 86_400
    """The lifetime of node certificates. It applies only to nodes with a disk: the others do not renew."""
    signing: bool = False
    """Whether workers sign commands and specs, and bcd refuses unsigned ones."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Phases:
    """The length of each phase in virtual seconds: work without faults, work with faults, and the time to recover."""

    calm_s: float = 30
    faults_s: float = 900
    settle_s: float = 900
    final_checks: bool = True
    """Whether every node and gateway must do new work afterwards."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Times:
    """Latencies and bandwidth."""

    network_ms: Range = (1, 40)
    database_ms: Range = (0.2, 4)
    disk_ms: Range = (0.1, 8)
    link_kbit: float = 0
    """What the link of each node carries in a second, in each direction. 0: it has no limit."""
    idle_poll_s: float = 0
    """The least poll interval of controllers outside a failover, to save CPU time. Notifications still wake them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Work:
    """What operators and nodes do during a run, and how often. 0: never."""

    command_every_s: float = 5
    cancel_share: float = 0.15
    """The share of commands that are cancelled."""
    event_every_s: float = 8
    spec_every_s: float = 30
    abandon_every_s: float = 120
    """A command that is in flight is abandoned."""
    rollout_every_s: float = 0
    instance_every_s: float = 0
    """Changes of instances. Setting this makes each daemon a host of instances, and needs `Fleet.signing`."""
    booking_every_s: float = 0
    """GPU bookings. Setting this gives GPUs to each host of instances."""
    relocation_every_s: float = 0
    """Backups, migrations, drains, and recoveries after a host was cut off."""
    live_moves: bool = False
    """The hosts have a link, and running guests migrate over it."""
    address_every_s: float = 0
    """Floating addresses pass between instances."""
    gpu_fault_every_s: float = 0
    """GPUs fail, and the usage of bookings is checked in the end. Use no fault that loses database commits."""
    pool_every_s: float = 0
    """Changes of instances in a storage pool, which each daemon then hosts. This replaces all other instance work."""
    largest_messages: bool = False
    """Scripts, specs and events, and the results and inventories of daemons, are as large as they may be."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Drill:
    """A rehearsal of one host's failover, which replaces all other work with instances.

    Each value is the probability, from 0 to 1, that a run has this circumstance.
    """

    # How the host fails. Each seed has one of these.
    killed: float = 0
    frozen: float = 0
    cut_off: float = 0
    """The host is cut off from both Ceph and the control plane."""
    loses_ceph: float = 0
    # Complications, which are drawn independently of each other.
    spare_without_ceph: float = 0
    """An empty host that could take over the VMs cannot reach Ceph."""
    agent_without_ceph: float = 0
    host_in_repair: float = 0
    """Another host is disabled and powered off."""
    crowded: float = 0
    """The other hosts have capacity only for the failed host's stopped VM, until the operator deletes another VM."""
    refused_keys: float = 0
    """The Ceph keys were rotated, so Ceph refuses the old ones."""
    long_wait: float = 0
    """The pool is set to wait longer before a failover."""
    older_bcd: float = 0
    bcd_restarts: float = 0
    """bcd restarts while its host is cut off."""
    returns_early: float = 0
    """The failed host returns just before or after it is fenced, which locks it out of Ceph."""
    settles: float = 0
    """The run goes on until the fence is lifted and all is tidy, which doubles its cost."""

    def drawn(self, rng: random.Random) -> Drill:
        """Return a random drill whose probabilities are all 0 or 1."""
        return Drill(**{name: rng.random() < share for name, share in asdict(self).items()})

    def names(self) -> list[str]:
        """Return the names of the circumstances whose probability is above 0."""
        return [name for name, share in asdict(self).items() if share]


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultPlan:
    """One kind of fault, its mean interval, and the range of its duration."""

    kind: str
    every_s: float
    for_s: Range = (1, 30)


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """One scenario."""

    name: str
    fleet: Fleet = field(default_factory=Fleet)
    phases: Phases = field(default_factory=Phases)
    times: Times = field(default_factory=Times)
    work: Work = field(default_factory=Work)
    faults: tuple[FaultPlan, ...] = ()
    drill: Drill | None = None


def load(name: str) -> Scenario:
    """Read a scenario from a .toml file, or a shipped one by its name."""
    path = Path(name)
    if path.suffix != ".toml":
        shipped = resources.files(__package__) / "scenarios" / f"{name}.toml"
        if not shipped.is_file():
            hint = spelling.hint(name, shipped_names(), what="shipped ones")
            raise refuse(Reason.BAD_REQUEST, f"no scenario {name!r}: name a .toml file, or a shipped one; {hint}")
        return parse(shipped.read_text(), name=name)
    try:
        text = text_files.read(path)
    except (OSError, ValueError) as error:
        why = error.strerror if isinstance(error, OSError) else error
        raise refuse(Reason.BAD_REQUEST, f"the scenario {path} cannot be read: {why}") from None
    return parse(text, name=path.stem)


def shipped_names() -> list[str]:
    """Return the scenarios that come with the program."""
    folder = resources.files(__package__) / "scenarios"
    return sorted(entry.name.removesuffix(".toml") for entry in folder.iterdir() if entry.name.endswith(".toml"))


def parse(text: str, *, name: str) -> Scenario:
    """Parse a scenario. Raises `Refused` with the name of a wrong key or value."""
    try:
        document = text_files.parse_toml(text)
    except ValueError as error:
        raise refuse(Reason.BAD_REQUEST, f"scenario {name}: {error}") from None
    tables: dict[str, Any] = {}
    for table, values in document.items():
        if table == "fault":
            if not isinstance(values, list):
                raise refuse(Reason.BAD_REQUEST, f"scenario {name}: faults are [[fault]] tables, one for each kind")
            tables["faults"] = tuple(_parse_table(FaultPlan, entry, f"{name}: [[fault]]") for entry in values)
        elif table in _TABLES:
            tables[table] = _parse_table(_TABLES[table], values, f"{name}: [{table}]")
        else:
            raise refuse(Reason.BAD_REQUEST, f"scenario {name} has no table [{table}]: {', '.join(_TABLES)}, [[fault]]")
    scenario = Scenario(name=name, **tables)
    if not scenario.fleet.nodes and not scenario.fleet.daemons:
        raise refuse(Reason.BAD_REQUEST, f"scenario {name} has neither nodes nor daemons: there is nothing to check")
    if scenario.work.instance_every_s and not (scenario.fleet.daemons and scenario.fleet.signing):
        raise refuse(Reason.BAD_REQUEST, f"scenario {name} has instances: give [fleet] daemons and `signing = true`")
    if (scenario.work.booking_every_s or scenario.work.relocation_every_s) and not scenario.work.instance_every_s:
        raise refuse(Reason.BAD_REQUEST, f"scenario {name} has no hosts: give [work] instance_every_s")
    if scenario.work.gpu_fault_every_s and not scenario.fleet.daemons:
        raise refuse(Reason.BAD_REQUEST, f"scenario {name} has no hosts whose GPUs could fail: give [fleet] daemons")
    _check_pool(scenario)
    return scenario


def _check_pool(scenario: Scenario) -> None:
    """Refuse a drill, or work in a storage pool, that the rest of the scenario cannot support."""
    name, work, fleet, drill = scenario.name, scenario.work, scenario.fleet, scenario.drill
    if drill and not (drill.killed or drill.frozen or drill.cut_off or drill.loses_ceph):
        raise refuse(Reason.BAD_REQUEST, f"scenario {name} has a drill: give it killed, frozen, cut_off or loses_ceph")
    if drill and (fleet.daemons < 4 or fleet.agents < 2 or work.pool_every_s):
        fix = "give [fleet] at least 4 daemons and 2 agents, and leave out [work] pool_every_s"
        raise refuse(Reason.BAD_REQUEST, f"scenario {name} has a drill: {fix}")
    has_pool = bool(work.pool_every_s or drill)
    if has_pool and not (fleet.daemons and fleet.agents and fleet.signing):
        fix = "give [fleet] daemons, agents and `signing = true`"
        raise refuse(Reason.BAD_REQUEST, f"scenario {name} has a storage pool: {fix}")
    if has_pool and (work.instance_every_s or fleet.nodes):
        fix = "leave out [work] instance_every_s, and set [fleet] `nodes = 0`"
        raise refuse(Reason.BAD_REQUEST, f"scenario {name} has a storage pool: {fix}")


_TABLES: Mapping[str, type[Any]] = {"fleet": Fleet, "phases": Phases, "times": Times, "work": Work, "drill": Drill}


def _parse_table(kind: type[Any], values: Mapping[str, Any], where: str) -> Any:
    """Check a TOML table, and return it as the dataclass `kind`. `where` names the table in errors."""
    if not isinstance(values, dict):
        raise refuse(Reason.BAD_REQUEST, f"{where} is {values!r}: it must be a table")
    known = {table_field.name: table_field for table_field in fields(kind)}
    arguments: dict[str, Any] = {}
    for key, value in values.items():
        if key not in known:
            raise refuse(Reason.BAD_REQUEST, f"{where} has no key {key!r}: {', '.join(known)}")
        problem = _value_problem(key, value, str(known[key].type))
        if problem:
            raise refuse(Reason.BAD_REQUEST, f"{where}: {key} = {value!r} {problem}")
        arguments[key] = tuple(value) if isinstance(value, list) else value
    try:
        return kind(**arguments)
    except TypeError as error:
        raise refuse(Reason.BAD_REQUEST, f"{where}: {error}") from error


# Keys that must be positive.
_ABOVE_ZERO = frozenset({"gateways", "workers", "every_s", "streams_max", "handshakes_per_s", "certificate_life_s"})

# The longest duration. Virtual time keeps its resolution up to a year, and longer runs would take too long.
YEAR_S = 365 * 86_400
# The shortest interval. Below it, virtual time would hardly advance.
EVERY_MIN_S = 0.001
_MAXIMUMS: Mapping[str, float] = {
    "nodes": 100_000,
    "daemons": 1_000,
    "agents": 8,
    "gateways": 64,
    "workers": 64,
    "cancel_share": 1,
    **dict.fromkeys(asdict(Drill()), 1),  # each key of [drill] is a probability
    "network_ms": 60_000,
    "database_ms": 60_000,
    "disk_ms": 60_000,
}


def _value_problem(key: str, value: object, type_name: str) -> str:
    """Return what is wrong with a value, or an empty string. `type_name` is the field's annotation, as text."""
    match type_name:
        case "bool":
            return "" if isinstance(value, bool) else "is neither true nor false"
        case "str":
            return "" if isinstance(value, str) else "is not a string"
        case "Range":
            return _range_problem(key, value)
        case "int":
            has_right_type = isinstance(value, int) and not isinstance(value, bool)
        case _:
            has_right_type = _is_number(value)
    if not has_right_type:
        return "is not a whole number" if type_name == "int" else "is not a number"
    assert isinstance(value, int | float), "checked above"
    if value < 0:
        return "is below 0"
    if value == 0 and key in _ABOVE_ZERO:
        return "must be above 0"
    if key.endswith("every_s") and 0 < value < EVERY_MIN_S:
        return f"is more often than every {EVERY_MIN_S:g} s"
    return _maximum_problem(key, value)


def _range_problem(key: str, value: object) -> str:
    if not _is_range(value):
        return "is not a range [from, to]"
    assert isinstance(value, list), "checked above"
    _low, high = value
    return _maximum_problem(key, high)


def _maximum_problem(key: str, value: float) -> str:
    maximum = _MAXIMUMS.get(key, YEAR_S if key.endswith("_s") else math.inf)
    return f"is above {maximum:,}" if value > maximum else ""


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)


def _is_range(value: object) -> bool:
    if not isinstance(value, list) or len(value) != 2 or not all(_is_number(bound) for bound in value):
        return False
    low, high = value
    return bool(0 <= low <= high)
