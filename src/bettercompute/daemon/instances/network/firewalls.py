"""Find another firewall that drops what the host forwards. In nftables no table can overrule the drop of another."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Collection

from bettercompute.daemon.instances.network.cards import TAP_PREFIX
from bettercompute.daemon.instances.network.nftables import TABLE, TAPS
from bettercompute.daemon.instances.programs import run_program

__all__ = ["find_obstacle"]

_VERSIONS = {"ip": {4}, "ip6": {6}, "inet": {4, 6}}
_DROPS_ALL = re.compile(r"policy drop;|^\s*(counter )?(drop|reject|xt target \"?REJECT)\b", re.MULTILINE)


async def find_obstacle(versions: Collection[int]) -> str:
    """Return a sentence with the cure if a chain drops guests' packets of these IP versions, or else an empty text."""
    listed = json.loads(await run_program("nft", "--json", "list chains"))["nftables"]
    for chain in (each["chain"] for each in listed if each.get("chain", {}).get("hook") == "forward"):
        family, table, name = chain["family"], chain["table"], chain["name"]
        if table == TABLE or _VERSIONS.get(family, set()).isdisjoint(versions):
            continue
        if not _DROPS_ALL.search(await _list("chain", family, table, name)):
            continue
        rules = await _list("table", family, table)
        if not all(
            re.search(rf"{side} {re.escape(TAPS)}.* (accept|goto|jump)\b", rules) for side in ("iifname", "oifname")
        ):
            who, cure = _cure(family, table, name, rules)
            return f"{who} drops what the host forwards for its guests; on the host, run: {cure}"
    return ""


async def _list(*what: str) -> str:
    return await run_program("nft", "--terse", "--stateless", "list", *what)


def _cure(family: str, table: str, chain: str, rules: str) -> tuple[str, str]:
    taps = f"{TAP_PREFIX}+"
    if re.search(r"chain ufw6?-user-forward ", rules):
        return "ufw", f"ufw route allow in on {taps} && ufw route allow out on {taps}"
    if (table, chain) == ("filter", "FORWARD"):
        program = "ip6tables" if family == "ip6" else "iptables"
        who, chain = ("Docker", "DOCKER-USER") if "chain DOCKER-USER " in rules else (program, chain)
        return who, " && ".join(f"{program} -I {chain} {side} {taps} -j ACCEPT" for side in ("-i", "-o"))
    where = f"{family} {table} {chain}"
    script = "; ".join(f"insert rule {where} {side} {TAPS} accept" for side in ("iifname", "oifname"))
    return f"the nftables chain {where}", f"nft {shlex.quote(script)}"
