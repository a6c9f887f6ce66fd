"""better-compute beside OpenSSH, Salt, ClusterShell, Ansible, NATS JetStream, restic and virsh, in turns on loopback.

Each part prints one row, which begins with its ratios: `cp_to_scp` is our figure divided by that of scp in the same
turn, and the median of all turns.
"""

from __future__ import annotations

import signal
import sys
from pathlib import Path

from bench.commands import FULL, QUICK
from bench.measure import UNTIL_STEADY, allow_many_files, options, takes_turns
from bench.peers import against, backups, command_rate, imports, live_moves, waits
from bench.peers.sandbox import Missing, isolate

PARTS = ("cp", "download", "import", "one-node", "fleet", "commands", "backups", "large-backups", "live-moves")
FLEET_PEERS = ("salt", "clustershell", "ansible")
# Two commits must take the same number of turns, so neither can stop when its own figures are steady.
TURNS_AGAINST = 21


def main() -> None:
    """Print the rows, and end with an error if a part lacks its peer."""
    parser = options(__doc__)
    parser.add_argument("--only", action="append", choices=PARTS, help="measure this part; may be repeated")
    parser.add_argument("--peer", action="append", choices=FLEET_PEERS, help="of the fleet's peers, only this one")
    parser.add_argument("--nodes", type=int, help="the size of the fleet")
    parser.add_argument("--mib", type=int, help="the size of the file that is copied, or of the disk")
    parser.add_argument("--against", type=Path, metavar="FOLDER", help="compare with the commit that make put there")
    wanted = parser.parse_args()
    if wanted.against:
        if alone := set(wanted.only or ()) - against.FIGURES.keys():
            parser.error(f"{alone.pop()} has no other tool beside it, and is not compared: leave it out")
        sizes = [f"--{name}={value}" for name in ("repeats", "nodes", "mib") if (value := getattr(wanted, name))]
        arguments = ["--quick", *sizes] if wanted.quick else sizes
        passed = against.compare(wanted.only or list(against.FIGURES), folder=wanted.against, arguments=arguments)
        sys.exit(0 if passed else 1)
    short_turns, fleet_peers = (TURNS_AGAINST, ()) if takes_turns() else (UNTIL_STEADY, wanted.peer or FLEET_PEERS)
    # Single pauses differ by a factor of two, so only many migrations can tell two commits apart.
    migrations, migrated_mib = (TURNS_AGAINST, 256) if takes_turns() else (3, 1024)

    def size(given: int | None, *, full: int, quick: int = 1) -> int:
        return given or (quick if wanted.quick else full)

    parts = {
        "cp": lambda: waits.copy(mib=size(wanted.mib, full=300), repeats=size(wanted.repeats, full=short_turns)),
        "download": lambda: waits.copy(
            mib=size(wanted.mib, full=300), repeats=size(wanted.repeats, full=short_turns), download=True
        ),
        "import": lambda: imports.beside_scp(
            mib=size(wanted.mib, full=1024, quick=16), repeats=size(wanted.repeats, full=3)
        ),
        "one-node": lambda: waits.one_node(repeats=size(wanted.repeats, full=short_turns)),
        "fleet": lambda: waits.fleet(
            nodes=size(wanted.nodes, full=30, quick=2),
            repeats=size(wanted.repeats, full=short_turns),
            peers=fleet_peers,
        ),
        "commands": lambda: command_rate.measure(
            nodes=size(wanted.nodes, full=FULL.daemons, quick=QUICK.daemons),
            count=QUICK.commands if wanted.quick else FULL.commands,
            repeats=size(wanted.repeats, full=short_turns),
        ),
        "backups": lambda: backups.beside_restic(
            mib=size(wanted.mib, full=2048, quick=64), repeats=size(wanted.repeats, full=3)
        ),
        "large-backups": lambda: backups.memory(mib=size(wanted.mib, full=20_480, quick=64)),
        "live-moves": lambda: live_moves.beside_virsh(
            mib=size(wanted.mib, full=migrated_mib, quick=128), repeats=size(wanted.repeats, full=migrations)
        ),
    }
    isolate()
    allow_many_files()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    left_out = []
    for name in wanted.only or PARTS:
        try:
            parts[name]()
        except Missing as missing:
            left_out.append(f"{name} is not measured: {missing}")
    sys.exit("\n".join(left_out) or None)


if __name__ == "__main__":
    main()
