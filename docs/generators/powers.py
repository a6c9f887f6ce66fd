"""The page of powers, from the table that the control plane and the nodes enforce."""

from __future__ import annotations

from bettercompute.protocol import messages
from bettercompute.protocol.kinds import EVERY_TIER
from bettercompute.protocol.powers import POWERS, Consent, Power
from docs.generators.markdown import code, generated, table

_INTRODUCTION = """\
A *power* is something that the control plane can do to a node. The host consents in
[`[access]`](../install/daemon.md#access) of its own configuration: `ops = []` closes it, and `deny` refuses single
powers by these names. The control plane enforces the rules for tokens and identities. The node enforces the host's
consent and the approvers' signatures. [The threat model](threat-model.md) says what a stolen token or key allows."""

_CONSENT = {Consent.OPEN_HOST: "closing it, `deny`", Consent.NOT_DENIED: "`deny`", Consent.NONE: ""}


def page() -> str:
    """Return docs/reference/powers.md."""
    rows = [
        (code(power.name), power.way, power.does, power.token, _host(power), _approvers(power))
        for power in POWERS.values()
    ]
    columns = ("power", "way", "what it does", "least token", "the host refuses it by", "approvers")
    return "\n\n".join(("# Powers", generated("protocol/powers.py"), _INTRODUCTION, table(columns, rows)))


def _host(power: Power) -> str:
    return ", ".join(filter(None, (_CONSENT[power.consent], power.host_keys))) or "-"


def _approvers(power: Power) -> str:
    if not power.tiers:
        return "-"
    names = [messages.DestructiveTier.Name(tier).rpartition("_")[2].lower() for tier in sorted(power.tiers)]
    where = "any tier" if power.tiers == EVERY_TIER else f"tier {', '.join(map(code, names))}"
    return f"{power.restraint}, in {where}"
