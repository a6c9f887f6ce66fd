"""The table of powers in security.md. It is the only generated part of that page."""

from __future__ import annotations

from pathlib import Path

from bettercompute.protocol import messages
from bettercompute.protocol.kinds import EVERY_TIER
from bettercompute.protocol.powers import POWERS, Consent, Power
from docs.generators.markdown import code, generated, table

BEGIN = generated("protocol/powers.py")
END = "<!-- End of the generated table. -->"

_CONSENT = {Consent.OPEN_HOST: "closing it, `deny`", Consent.NOT_DENIED: "`deny`", Consent.NONE: ""}


def page(path: Path) -> str:
    """Return the page with today's table between its two marks."""
    text = path.read_text(encoding="utf-8")
    rows = [
        (code(power.name), power.way, power.does, power.token, _host(power), _approvers(power))
        for power in POWERS.values()
    ]
    columns = ("power", "way", "what it does", "least token", "the host refuses it by", "approvers")
    return f"{text.partition(BEGIN)[0]}{BEGIN}\n\n{table(columns, rows)}\n\n{END}{text.partition(END)[2]}"


def _host(power: Power) -> str:
    return ", ".join(filter(None, (_CONSENT[power.consent], power.host_keys))) or "-"


def _approvers(power: Power) -> str:
    if not power.tiers:
        return "-"
    names = [messages.DestructiveTier.Name(tier).rpartition("_")[2].lower() for tier in sorted(power.tiers)]
    where = "any tier" if power.tiers == EVERY_TIER else f"tier {', '.join(map(code, names))}"
    return f"{power.restraint}, in {where}"
