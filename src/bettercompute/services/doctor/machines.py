"""Checks of physical machines and their site agents. See docs/metal/metal.md.

A *site agent* is the daemon that network-boots the machines of one site, to inspect, deploy or wipe them.
"""

from __future__ import annotations

from bettercompute.services.doctor.finding import DoctorContext, Finding, ok, warning
from bettercompute.store import machines
from bettercompute.store.doctor import NAMED_MAX, AffectedNode

__all__ = ["check_agents", "check_failed"]


async def check_agents(context: DoctorContext) -> Finding:
    """Whether each machine has a connected site agent to boot it.

    A machine in production keeps running without one, so the problem would go unnoticed.
    """
    site_by_name = await machines.without_agent(context.database, limit=NAMED_MAX + 1)
    if not site_by_name:
        return ok("every machine has a connected site agent")
    return warning(
        f"{_count(len(site_by_name))} without a connected site agent, which inspecting, deploying and wiping need",
        cure="start `bcd site` at that site, where `nodes list --selector role=site` shows its agents; if a "
        "machine has none of them, give it one with `machines add --agent`",
        nodes=[AffectedNode(node_id=name, about=f"site {site}") for name, site in site_by_name.items()],
    )


async def check_failed(context: DoctorContext) -> Finding:
    """Whether a deployment or a wipe has left a machine half written."""
    names = await machines.half_written(context.database, limit=NAMED_MAX + 1)
    if not names:
        return ok("no machine is half written")
    return warning(
        f"{_count(len(names))} whose deployment or wipe broke off while it wrote",
        cure="`machines show NAME` says why; deploy or wipe it again, or remove it with `machines remove NAME`",
        nodes=[AffectedNode(node_id=name) for name in names],
    )


def _count(count: int) -> str:
    if count > NAMED_MAX:
        return f"more than {NAMED_MAX} machines"
    return "1 machine" if count == 1 else f"{count} machines"
