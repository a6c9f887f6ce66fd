"""Name the firewall that has dropped the probe's packets, and the commands that fix it.

The operator must run them, because our nftables table cannot accept a packet that another table drops.

The probe (probe.py) sends test packets through the host's forward path. A `Way` is one tested address and direction,
and a `Drop` says where its packet was lost. A drop's `chain` is the step of the packet's trace that names the table and
chain, or None if the packet was lost outside nftables. `STAND_IN` is a dummy guest, `BRIDGE` the probe's stand-in for a
private network, and `FAR` has an address of each IP version that stands for the internet.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from bettercompute.daemon.instances.network import kernel_settings
from bettercompute.daemon.instances.network.cards import BRIDGE_PREFIX, STAND_IN, TAP_PREFIX
from bettercompute.daemon.instances.network.probe import BRIDGE, FAR, Drop, find_drops, tracing, ways_of
from bettercompute.daemon.instances.network.routing import read_routing
from bettercompute.daemon.instances.programs import ProgramFailed, run_program

__all__ = ["explain", "find_obstacle"]

# The fix for firewalld. A zone's target lets packets out, but only a policy lets them in. The taps get their own
# zone, because a policy for `trusted` would open that zone's other interfaces too. The commands are joined by `;`,
# so each runs even if the previous one fails because its object exists. The last command is needed because a reload
# keeps the zone that an interface was given by hand.
# `{0}` is the name prefix of our interfaces, which also names the zone.
_FIREWALLD: Final = "; ".join(
    f"firewall-cmd {arguments}"
    for arguments in (
        "--permanent --new-zone={0}",
        "--permanent --zone={0} --set-target=ACCEPT",
        "--permanent --zone={0} --change-interface={0}+",
        "--permanent --new-policy=to-{0}",
        "--permanent --policy=to-{0} --add-ingress-zone=ANY",
        "--permanent --policy=to-{0} --add-egress-zone={0}",
        "--permanent --policy=to-{0} --set-target=ACCEPT",
        "--reload",
        "--zone={0} --change-interface={0}+",
    )
)


async def find_obstacle(versions: Collection[int]) -> str:
    """Return a sentence with the fix if a chain drops guests' packets of these IP versions, or else an empty text."""
    uplinks = (await read_routing(uplink="", ipv6=6 in versions)).uplinks
    ways = [way for version in versions for way in await ways_of(STAND_IN, version, uplinks[version])]
    async with tracing():
        drops_in_nftables = [drop for drop in await find_drops(ways) if drop.chain]
        return await explain(drops_in_nftables)


async def explain(drops: Sequence[Drop]) -> str:
    """Return a sentence with the directions and the fix, or an empty text if nothing was dropped."""
    if not drops:
        return ""
    culprits = [await _culprit(drop) for drop in drops]
    directions = {drop.way.outwards for drop in drops}
    if all(drop.way.arrives_by == BRIDGE for drop in drops):
        preposition = "in the private networks of"
    elif len(directions) == 2:  # both outwards and inwards
        preposition = "for"
    else:
        preposition = "from" if drops[0].way.outwards else "to"
    names = list(dict.fromkeys(name for name, _ in culprits))
    fixes = list(dict.fromkeys(fix for _, fix in culprits))
    verb = "drops" if len(names) == 1 else "drop"
    problem = f"{' and '.join(names)} {verb} what the host forwards {preposition} its guests"
    if any(fix.startswith(("nft", "iptables", "ip6tables")) for fix in fixes):
        problem += " (the fix ends with the next boot, unless you add it to the saved rules)"
    return f"{problem}; on the host, run: {'; '.join(fixes)}"


async def _culprit(drop: Drop) -> tuple[str, str]:
    """Return the name of what dropped a packet, and the shell commands that fix or diagnose it."""
    way, trace_step = drop.way, drop.chain
    program = "iptables" if way.address.version == 4 else "ip6tables"
    prefix = BRIDGE_PREFIX if way.arrives_by == BRIDGE else TAP_PREFIX
    # The packet was lost outside nftables.
    if trace_step is None:
        if way.address.version == 4 and kernel_settings.is_excepted_from_forwarding4(way.arrives_by):
            # Slashes, because the name of a VLAN may have a dot.
            fix = f"sysctl -w net/{kernel_settings.forwarding4(way.arrives_by)}=1"
            return f"the setting net.ipv4.conf.{way.arrives_by}.forwarding=0", fix
        if rules := await _legacy_rules(program):
            return _of_iptables(f"{program}-legacy", rules, prefix)
        internet = FAR[way.address.version]
        source, target = (way.address, internet) if way.outwards else (internet, way.address)
        question = f"ip route get {target} from {source} iif {way.arrives_by}"
        return "a route, a routing rule or a filter of an interface", f"ip rule; {question}"
    if trace_step.table == "firewalld":
        return "firewalld", _FIREWALLD.format(prefix)
    # This is the chain of iptables-nft, which has no tables of the family `inet`.
    if (trace_step.table, trace_step.chain) == ("filter", "FORWARD") and trace_step.family != "inet":
        rules = await run_program("nft", "--terse", "list", "table", trace_step.family, trace_step.table)
        return _of_iptables(program, rules, prefix)
    chain_path = f"{trace_step.family} {trace_step.table} {trace_step.chain}"
    # Before routing, the outgoing interface is known only by a route lookup (`fib`).
    sides = ("iifname", "oifname" if trace_step.routed else "fib daddr oifname")
    script = "; ".join(f'insert rule {chain_path} {side} "{prefix}*" accept' for side in sides)
    return f"the nftables chain {chain_path}", f"nft {shlex.quote(script)}"


def _of_iptables(program: str, rules: str, prefix: str) -> tuple[str, str]:
    """Identify the firewall that has filled the table `filter` by its chain names. Return it and the fix."""
    words = set(rules.split())
    if words & {"ufw-user-forward", "ufw6-user-forward"}:
        return "ufw", f"ufw route allow in on {prefix}+ && ufw route allow out on {prefix}+"
    if "FORWARD_ZONES" in words:
        return "firewalld", _FIREWALLD.format(prefix)
    firewall, chain = ("Docker", "DOCKER-USER") if "DOCKER-USER" in words else (program, "FORWARD")
    return firewall, " && ".join(f"{program} -I {chain} {side} {prefix}+ -j ACCEPT" for side in ("-i", "-o"))


async def _legacy_rules(program: str) -> str:
    """Return the rules of legacy iptables if they drop anything."""
    # Check in /proc first, because listing an unused table would load it.
    tables = Path("/proc/thread-self/net", program.replace("tables", "_tables_names"))  # such as ip6_tables_names
    try:
        in_use = "filter" in tables.read_text().split()  # noqa: ASYNC240 - /proc does not block
        rules = await run_program(f"{program}-legacy", "--wait", "--list-rules") if in_use else ""
    except OSError, ProgramFailed:
        return ""
    return rules if "DROP" in rules or "REJECT" in rules else ""
