"""Suggest a correction for a selector that matches no node.

A selector, such as `rack=r1`, chooses nodes by their labels or fields. Each of its terms is a requirement.
"""

from __future__ import annotations

from typing import Any, Final

from bettercompute.cli.client import ApiClient
from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Status
from bettercompute.text.spelling import hint, nearest

# How many nodes are sampled. A few hundred nearly always cover all labels in the fleet.
SAMPLE_NODES: Final = 500
# The minimum similarity for a suggestion. It is higher than for command names, because any word can be a label.
SIMILARITY_MIN: Final = 0.65


def post(client: ApiClient, path: str, body: dict[str, Any], *, idempotency_key: str | None = None) -> Any:
    """Post a run request. If the selector matches no node, raise `Refused` with the likely label."""
    try:
        return client.post(path, body, idempotency_key=idempotency_key)
    except Refused as refusal:
        selector = body.get("selector")
        typo_hint = likely_label(client, selector) if selector and refusal.status == Status.NOT_FOUND else ""
        if not typo_hint:
            raise
        raise Refused(f"{refusal.message}; {typo_hint}", status=refusal.status, reason=refusal.reason) from None


def likely_label(client: ApiClient, selector: str) -> str:
    """Return a hint about the selector's first label or value that no node has, or "" if all exist."""
    # Imported lazily: it pulls in cryptography, which few commands need.
    from bettercompute.delivery import selectors

    page = client.get("/v1/nodes", limit=SAMPLE_NODES)
    values_by_key: dict[str, set[str]] = {}
    for node in page["items"]:
        fields = {name: node[name] for name in selectors.NODE_FIELDS if name in node}
        labels = [(label["key"], label["value"]) for label in node["labels"]]
        for key, value in [*fields.items(), *labels]:
            values_by_key.setdefault(key, set()).add(value)
    for requirement in selectors.parse(selector):
        fleet_values = values_by_key.get(requirement.key, set())
        if requirement.negated:
            continue
        if fleet_values:  # some node has the key, so only the value can be misspelt
            is_met = requirement.values is None or not fleet_values.isdisjoint(requirement.values)
            if is_met:
                continue
            misspelt = requirement.values[0] if requirement.values else ""
            known, what = sorted(fleet_values), f"values of {requirement.key}"
        elif requirement.source is selectors.Source.FIELD:
            continue  # a built-in field that the listing does not show is not a misspelt label
        else:
            misspelt = requirement.key
            known, what = sorted(values_by_key), "labels"
        # A sample cannot prove that a label does not exist, so it gives a hint only if a similar word exists.
        is_whole_fleet = page["next"] is None
        if is_whole_fleet or nearest(misspelt, known, near=SIMILARITY_MIN):
            return hint(misspelt, known, what=what, near=SIMILARITY_MIN)
    return ""
