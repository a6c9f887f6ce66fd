"""What it takes to connect a new fleet: the time, and the control plane's CPU time for each node.

The installation is that of `scale.py`. `wall_s` ends with the last Welcome. The CPU times go on until each node's
inventory is stored and the worker has caught up, so that work which is only put off still counts. With `--against`,
this commit and an earlier one take turns, each time on a new installation.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.measure import ROOT, Figures, options, report
from bench.scale_installation import installation

NODES, QUICK_NODES = 10_000, 50
COMPARED = ("wall_s", "control_plane_cpu_ms")


def compare(folder: Path, *, nodes: int, turns: int) -> None:
    """Print a row for each commit, and one with the ratios of this commit to the earlier one."""
    earlier, current = list[Figures](), list[Figures]()
    sides = [(earlier, folder, folder / ".venv/bin/python"), (current, ROOT, Path(sys.executable))]
    for _ in range(turns):
        for runs, root, python in sides:
            runs.append(_connect_with(python, root=root, nodes=nodes))
        sides.reverse()  # a machine's speed may drift
    report(f"scale_{nodes}_connect_earlier", earlier, against=folder.name)
    report(f"scale_{nodes}_connect", current)
    ratios = [
        {f"{name}_ratio": after[name] / before[name] for name in COMPARED}
        for before, after in zip(earlier, current, strict=True)
    ]
    report(f"against_{nodes}_connect", ratios, against=folder.name)


def _connect_with(python: Path, *, root: Path, nodes: int) -> Figures:
    printed = subprocess.check_output(
        [python.absolute(), "-m", "bench.scale_connect", f"--nodes={nodes}"],
        cwd=root,
        env=os.environ | {"PYTHONPATH": ""},  # it could give both commits the same source
        text=True,
    )
    [row] = [json.loads(line) for line in printed.splitlines() if line.startswith('{"bench"')]
    return {name: row[name] for name in row["spread"]}


def main() -> None:
    """Print the rows."""
    parser = options(__doc__)
    parser.add_argument("--nodes", type=int, help=f"the size of the fleet; default: {NODES}")
    parser.add_argument("--against", type=Path, metavar="FOLDER", help="compare with the commit that make put there")
    wanted = parser.parse_args()
    nodes, turns = wanted.nodes or (QUICK_NODES if wanted.quick else NODES), wanted.repeats or 1
    if wanted.against:
        compare(wanted.against, nodes=nodes, turns=turns)
        return
    for _ in range(turns):
        with installation(nodes) as whole:  # it prints the row
            for line in whole.log()[-5:]:
                print(line[:300], file=sys.stderr)


if __name__ == "__main__":
    main()
