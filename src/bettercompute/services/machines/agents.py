"""Find the site agent that boots a machine, and the unknown machines whose boot requests the agents have seen."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from bettercompute.protocol import messages
from bettercompute.store import machines
from bettercompute.store.database import Queries
from bettercompute.store.machines import Agent, NewMachine

__all__ = ["UnknownMachine", "agent_of", "unknown_machines", "why_none"]


@dataclass(frozen=True, slots=True, kw_only=True)
class UnknownMachine:
    """A machine that has asked to boot from the network, and that nobody has added."""

    agent: Agent
    heard: messages.DiscoveredMachine


def agent_of(machine: NewMachine, agents: Sequence[Agent]) -> Agent | None:
    """Return the site agent that is assigned to the machine.

    There is no fallback to another agent of the site, because any operator can add an agent.
    """
    return next((agent for agent in agents if (agent.site, agent.node_id) == (machine.site, machine.agent_id)), None)


def why_none(machine: NewMachine, agents: Sequence[Agent]) -> str:
    """Say why `agent_of` finds no agent, and what to do."""
    of_site = ", ".join(agent.node_id for agent in agents if agent.site == machine.site)
    if not of_site:
        return (
            f"the site {machine.site} has no site agent: join a host there with a token from `better-compute token "
            f"create --role site --site {machine.site}`, and run `bcd site` on it"
        )
    problem = f"{machine.agent_id} is no site agent of" if machine.agent_id else "no admin has given it a site agent of"
    return (
        f"{problem} the site {machine.site}: choose one of {of_site} with `machines add --agent`, or in a column agent"
    )


async def unknown_machines(queries: Queries) -> list[UnknownMachine]:
    """Return the unknown machines, sorted by MAC address, each with the agent that has seen it last."""
    reports = await machines.agent_reports(queries)
    sightings = [
        UnknownMachine(agent=agent, heard=heard)
        for agent in await machines.agents(queries)
        if agent.node_id in reports
        for heard in reports[agent.node_id].discovered
        if heard.mac_address.isprintable()  # PostgreSQL takes no NUL
    ]
    latest = {  # a later sighting overwrites an earlier one
        sighting.heard.mac_address: sighting
        for sighting in sorted(sightings, key=lambda sighting: sighting.heard.last_seen_ms)
    }
    known = await machines.with_addresses(queries, mac_addresses=list(latest))
    return [latest[mac_address] for mac_address in sorted(latest.keys() - known.keys())]
