"""Name the firewall that has dropped the probe's packets, and its cure. No table can overrule the drop of another."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from bettercompute.daemon.instances.network.cards import STAND_IN, TAP_PREFIX
from bettercompute.daemon.instances.network.nftables import TAPS
from bettercompute.daemon.instances.network.probe import FAR, Drop, find_drops, tracing, ways_of
from bettercompute.daemon.instances.network.routing import read_routing
from bettercompute.daemon.instances.programs import ProgramFailed, run_program

__all__ = ["explain", "find_obstacle"]

_TAPS: Final = f"{TAP_PREFIX}+"
_POLICY: Final = f"to-{TAP_PREFIX}"
# A zone's target lets packets out, but only a policy lets them in. In the zone `trusted`, that policy would open the
# zone's other interfaces too. Each command runs even if the one before finds its work done. The last is there because
# a reload keeps the zone that an interface was given by hand.
_FIREWALLD: Final = "; ".join(
    f"firewall-cmd {arguments}"
    for arguments in (
        f"--permanent --new-zone={TAP_PREFIX}",
        f"--permanent --zone={TAP_PREFIX} --set-target=ACCEPT",
        f"--permanent --zone={TAP_PREFIX} --change-interface={_TAPS}",
        f"--permanent --new-policy={_POLICY}",
        f"--permanent --policy={_POLICY} --add-ingress-zone=ANY",
        f"--permanent --policy={_POLICY} --add-egress-zone={TAP_PREFIX}",
        f"--permanent --policy={_POLICY} --set-target=ACCEPT",
        "--reload",
        f"--zone={TAP_PREFIX} --change-interface={_TAPS}",
    )
)


async def find_obstacle(versions: Collection[int]) -> str:
    """Return a sentence with the cure if a chain drops guests' packets of these IP versions, or else an empty text."""
    uplinks = (await read_routing(uplink="", ipv6=6 in versions)).uplinks
    ways = [way for version in versions for way in await ways_of(STAND_IN, version, uplinks[version])]
    async with tracing():
        return await explain([drop for drop in await find_drops(ways) if drop.chain])


async def explain(drops: Sequence[Drop]) -> str:
    """Return a sentence with the directions and the cure, or an empty text if nothing was dropped."""
    if not drops:
        return ""
    culprits = [await _culprit(drop) for drop in drops]
    directions = {drop.way.outwards for drop in drops}
    whose = "for" if len(directions) == 2 else "from" if True in directions else "to"
    names, cures = (list(dict.fromkeys(each)) for each in zip(*culprits, strict=True))
    verb = "drops" if len(names) == 1 else "drop"
    problem = f"{' and '.join(names)} {verb} what the host forwards {whose} its guests"
    if any(cure.startswith(("nft", "iptables", "ip6tables")) for cure in cures):
        problem += " (the cure ends with the next boot, unless you add it to the saved rules)"
    return f"{problem}; on the host, run: {'; '.join(cures)}"


async def _culprit(drop: Drop) -> tuple[str, str]:
    way, step = drop.way, drop.chain
    program = "iptables" if way.address.version == 4 else "ip6tables"
    if step is None:
        if rules := await _legacy_rules(program):
            return _of_iptables(f"{program}-legacy", rules)
        ends = [way.address, FAR[way.address.version]]
        source, target = ends if way.outwards else reversed(ends)
        question = f"ip route get {target} from {source} iif {way.arrives_by}"
        return "a route, a routing rule or a filter of an interface", f"ip rule; {question}"
    if step.table == "firewalld":
        return "firewalld", _FIREWALLD
    if (step.table, step.chain) == ("filter", "FORWARD") and step.family != "inet":
        return _of_iptables(program, await run_program("nft", "--terse", "list", "table", step.family, step.table))
    where = f"{step.family} {step.table} {step.chain}"
    sides = ("iifname", "oifname" if step.routed else "fib daddr oifname")
    script = "; ".join(f"insert rule {where} {side} {TAPS} accept" for side in sides)
    return f"the nftables chain {where}", f"nft {shlex.quote(script)}"


def _of_iptables(program: str, rules: str) -> tuple[str, str]:
    """Tell by the names of its chains who has filled the table `filter`."""
    words = set(rules.split())
    if words & {"ufw-user-forward", "ufw6-user-forward"}:
        return "ufw", f"ufw route allow in on {_TAPS} && ufw route allow out on {_TAPS}"
    if "FORWARD_ZONES" in words:
        return "firewalld", _FIREWALLD
    who, chain = ("Docker", "DOCKER-USER") if "DOCKER-USER" in words else (program, "FORWARD")
    return who, " && ".join(f"{program} -I {chain} {side} {_TAPS} -j ACCEPT" for side in ("-i", "-o"))


async def _legacy_rules(program: str) -> str:
    """Return the rules of the kernel's older firewall if they drop anything. Listing a table would load it."""
    tables = Path("/proc/thread-self/net", program.replace("tables", "_tables_names"))
    try:
        in_use = "filter" in tables.read_text().split()  # noqa: ASYNC240 - /proc does not block
        rules = await run_program(f"{program}-legacy", "--wait", "--list-rules") if in_use else ""
    except (OSError, ProgramFailed):
        return ""
    return rules if "DROP" in rules or "REJECT" in rules else ""
