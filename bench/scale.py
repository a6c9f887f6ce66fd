"""What an operator waits for with many nodes: default settings, signed, through the command line and the API.

API, worker and gateways are processes of their own, on an embedded PostgreSQL with fsync. The nodes are FakeDaemons
over TLS on loopback; with `--rows` they are only rows. Each step prints one row, with the processor time, the peak
memory and the slowest `/healthz` of each role. `postgres_all_mb` is the memory of all of PostgreSQL, and `lost` counts
the sessions that ended. Steps are named after their commands, except these: `fleet` is the console's first request,
`rollout` waits for the first node of a spec rollout (`accepted_s`: for the API's answer), `rollout-whole` for the last.
"""

from __future__ import annotations

import contextlib
import shlex
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.measure import options, report
from bench.scale_installation import DEFAULT_STREAMS, Installation, installation
from bench.scale_meter import Cost, StepFailed, StepMeter
from bench.scale_steps import CONNECTED, ROWS, Step, command


def take_turns(
    whole: Installation, steps: Mapping[str, Step], *, turns: int, profiles: Path | None = None
) -> dict[str, list[Cost]]:
    """Do all steps, `turns` times over, and return what each took. A step that fails is reported and left out."""
    costs: dict[str, list[Cost]] = {name: [] for name in steps}
    for turn in range(1, turns + 1):
        for name in list(costs):
            step = steps[name]
            try:
                with step.setting(whole):
                    cost = StepMeter(whole, profiles and profiles / name).measure(step.work)
            except StepFailed as error:
                print(f"{name} failed: {error}", file=sys.stderr)
                del costs[name]
                continue
            costs[name].append(cost)
            print(f"{whole.nodes} nodes, turn {turn}, {name}: {cost}", file=sys.stderr)
    return costs


def report_steps(costs: Mapping[str, Sequence[Cost]], *, nodes: int, delay_ms: float = 0) -> None:
    """Print a row for each step."""
    for name, turns in costs.items():
        row = f"scale_{nodes}_{name}" + (f"_database_{delay_ms:g}ms" if delay_ms else "")
        report(row, [cost.figures() for cost in turns])


def main() -> None:
    """Print the rows."""
    parser = options(__doc__)
    parser.add_argument("--nodes", type=int, default=1_000, help="the size of the fleet; default: %(default)s")
    parser.add_argument("--rows", action="store_true", help="the nodes are rows without sessions")
    parser.add_argument("--steps", help=f"of {','.join(CONNECTED)}; with --rows of {','.join(ROWS)}".replace("%", "%%"))
    parser.add_argument("--cli", action="append", default=[], help="a command line as one more step; may be repeated")
    parser.add_argument("--delay-ms", type=float, default=0, help="put the database so far away")
    parser.add_argument("--streams", type=int, default=DEFAULT_STREAMS, help="max_streams of each gateway")
    parser.add_argument("--profile", type=Path, metavar="FOLDER", help="write py-spy's profile of each step and role")
    wanted = parser.parse_args()
    known = ROWS if wanted.rows else CONNECTED
    names = wanted.steps.split(",") if wanted.steps else [] if wanted.cli else list(known)
    if unknown := [name for name in names if name not in known]:
        parser.error(f"there is no step {unknown[0]}: choose among {', '.join(known)}")
    steps = {name: known[name] for name in names}
    steps |= {f"cli{number}": command(*shlex.split(line)) for number, line in enumerate(wanted.cli, 1)}
    if wanted.profile:
        wanted.profile.mkdir(parents=True, exist_ok=True)
    began = time.monotonic()
    with (
        installation(wanted.nodes, rows=wanted.rows, streams=wanted.streams) as whole,
        whole.database_away(wanted.delay_ms) if wanted.delay_ms else contextlib.nullcontext(),
    ):
        print(f"set up in {time.monotonic() - began:.1f} s", file=sys.stderr)
        costs = take_turns(whole, steps, turns=wanted.repeats or 1, profiles=wanted.profile)
        report_steps(costs, nodes=wanted.nodes, delay_ms=wanted.delay_ms)
        for line in whole.log()[-5:]:
            print(line[:300], file=sys.stderr)
    sys.exit(len(costs) < len(steps))


if __name__ == "__main__":
    main()
