"""The tables and the worked example of the protocol's pages are what the code does."""

import re
from pathlib import Path

from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from google.protobuf import text_format

from bettercompute.pki import cloud_documents, jwe, tunnel_cipher
from bettercompute.pki.tunnel_cipher import FrameDirection, FrameSealer
from bettercompute.protocol import messages
from bettercompute.protocol.capabilities import CAPABILITIES
from bettercompute.protocol.envelopes import SignaturePurpose
from bettercompute.protocol.kinds import KINDS

DOCS = Path(__file__).resolve().parents[2] / "docs/internals"


def section(page, heading):
    return (DOCS / page).read_text("utf-8").partition(f"\n## {heading}\n")[2].partition("\n## ")[0]


def rows(page, heading):
    """Return the cells of the section's one table, without backticks."""
    lines = [line for line in section(page, heading).splitlines() if line.startswith("|")]
    return [[cell.strip() for cell in line.replace("`", "").split("|")[1:-1]] for line in lines[2:]]


def names(enum, numbers):
    return ", ".join(enum.Name(number).rpartition("_")[2].lower() for number in sorted(numbers))


def test_the_worked_example_of_a_tunnel():
    page = ("protocol-tunnels.md", "A worked example")
    key = bytes.fromhex(re.search(r"`(\w{64})`", section(*page))[1])
    sealers = {"API": FrameSealer(key, FrameDirection.TO_NODE), "node": FrameSealer(key, FrameDirection.FROM_NODE)}
    assert [row[0] for row in rows(*page)] == ["API", "API", "node", "node"]
    for sender, text, serialized, nonce, outer in rows(*page):
        assert sealers[sender].seal(text_format.Parse(text, messages.TunnelFrame())).hex() == outer
        sealed = messages.TunnelFrame.FromString(bytes.fromhex(outer)).sealed
        assert AESGCM(key).decrypt(bytes.fromhex(nonce), sealed, None).hex() == serialized


def test_every_purpose_of_a_signature_is_listed():
    assert {name for row in rows("protocol.md", "Signatures") for name in row[0].split(", ")} == set(SignaturePurpose)


def test_every_type_of_jwe_is_listed_with_its_lifetime():
    values = [value for module in (jwe, tunnel_cipher, cloud_documents) for value in vars(module).values()]
    assert {row[0]: row[-1] for row in rows("protocol.md", "Encrypted content")} == {
        one.typ: f"{one.lifetime_ms_max // 1000} s" for one in values if isinstance(one, jwe.SealedPurpose)
    }


def test_every_capability_is_listed_with_the_kinds_that_need_it():
    table = rows("protocol.md", "Versions and capabilities")
    listed = {name: needed_for for cell, needed_for in table for name in cell.split(", ")}
    assert listed.keys() == {*CAPABILITIES, "installed.VERSION", "boot.WORKFLOW-ID"}
    assert [kind.name for kind in KINDS.values() if kind.capability and kind.name not in listed[kind.capability]] == []


def test_every_kind_is_listed_as_it_is():
    assert rows("protocol-commands.md", "Kinds") == [
        [
            kind.name,
            kind.result.__name__.replace("Result", "Payload"),
            names(messages.Lane, [kind.lane]),
            names(messages.AgentRole, kind.roles),
            kind.capability or "",
            "yes" if kind.attested else "",
            "yes" if kind.retry_safe else "",
            names(messages.DestructiveTier, kind.destructive_tiers),
        ]
        for kind in KINDS.values()
    ]
