"""Events read as sentences that name the node, and what to look at next."""

from __future__ import annotations

import pytest

from bettercompute import telemetry
from bettercompute.delivery import event_sentences
from bettercompute.delivery.event_sentences import describe_event
from bettercompute.models.event_payloads import PAYLOADS


def test_every_published_event_has_a_sentence_and_a_model() -> None:
    published = {value for name, value in vars(telemetry).items() if name.startswith("EVENT_")}
    assert set(event_sentences._SENTENCES) == set(PAYLOADS) == published


@pytest.mark.parametrize("name", sorted(event_sentences._SENTENCES))
def test_a_sentence_needs_no_field(name: str) -> None:
    family = name.partition(".")[0]
    without_node = {"rollout", "dispatch", "approval", "machine", "customer", "plan", "prices", "ledger", "traffic"}
    nouns = {"reverse-dns": "reverse DNS", "volume": "volume", "spending": "spending limit"}
    subject = family if family in without_node else nouns.get(family, "n1")
    assert subject in describe_event({"type": name, "node_id": "n1", "payload": {}})


@pytest.mark.parametrize(
    ("name", "payload", "sentence"),
    [
        ("command.finished", {"kind": "node.reboot", "state": 5, "reason": ""}, "node.reboot succeeded on n1"),
        (
            "command.finished",
            {"kind": "node.reboot", "state": 6, "reason": "timeout", "commandId": "01a2"},
            "node.reboot failed on n1 (timeout): 01a2",
        ),
        ("node.connected", {"gatewayId": "g", "bootChanged": True}, "n1 connected to g, after a reboot"),
        ("node.locked", {"by": "ann", "ttlMs": 7_200_000, "reason": "disk"}, "n1 was locked by ann for 2h (disk)"),
        (
            "booking.at-risk",
            {"bookingId": "01a2", "owner": "acme", "reason": "node-away"},
            "booking 01a2 of acme on n1 is at risk (node-away)",
        ),
        (
            "instance.workflow-changed",
            {"type": "move", "name": "web", "state": "failed", "reason": "no-disk"},
            "the migration of instance web on n1 has failed (no-disk)",
        ),
        ("node.painted", {"nodeId": "n1", "colour": "red"}, "n1: node.painted (colour red)"),
    ],
)
def test_sentences(name: str, payload: dict, sentence: str) -> None:
    assert describe_event({"type": name, "node_id": "n1", "payload": payload}) == sentence
