"""What the proofs of a WebSocket's two ends show, and that nothing of them can be altered or moved."""

from __future__ import annotations

import base64
import functools

import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from hypothesis import given, settings
from hypothesis import strategies as st
from joserfc import jws, jwt
from joserfc.jwk import ECKey

from bettercompute.errors import Refused
from bettercompute.pki import certificates, websocket_proofs
from bettercompute.pki.identity import NodeIdentity
from bettercompute.pki.websocket_proofs import NodeClaims
from bettercompute.protocol import websocket
from bettercompute.protocol.statuses import REASON_TRAILER, Reason, Status

NOW_MS = 1_800_000_000_000
NONCE = "n" * 43
KEY = certificates.generate_key()
NODE_CA = certificates.make_node_ca(serial=bytes(16), now_ms=NOW_MS)
SERVING_CA = certificates.make_serving_ca(serial=bytes(16), now_ms=NOW_MS)
PIN = certificates.spki_sha256(SERVING_CA.certificate)
NODE = certificates.make_node_leaf(
    NODE_CA,
    public_key=KEY.public_key(),
    identity=NodeIdentity(trust_domain="bc.local", site="default", node_id="n1", role="node"),
    serial=bytes(16),
    now_ms=NOW_MS,
)
GATEWAY = certificates.make_serving_leaf(
    SERVING_CA, public_key=KEY.public_key(), names=["gw"], serial=bytes(16), now_ms=NOW_MS
)
CLAIMS = NodeClaims(
    node_id="n1",
    host="gw",
    nonce=NONCE,
    proof_id="p1",
    first_message_sha256=bytes(32),
    issued_at_s=NOW_MS // 1000,
)


def der(*chain):
    return [one.public_bytes(Encoding.DER) for one in chain]


@functools.cache
def node_proof() -> str:
    return websocket_proofs.sign_node_proof(CLAIMS, key=KEY, chain_der=der(NODE, NODE_CA.certificate))


@functools.cache
def gateway_proof() -> str:
    chain_der = der(GATEWAY, SERVING_CA.certificate)
    return websocket_proofs.sign_gateway_proof(
        node_id="n1", nonce=NONCE, issued_at_s=NOW_MS // 1000, key=KEY, chain_der=chain_der
    )


def verify_node(compact, *, nonce=NONCE, host="gw", now_ms=NOW_MS):
    return websocket_proofs.verify_node_proof(
        compact, nonce=nonce, host=host, roots=[NODE_CA.certificate], trust_domain="bc.local", now_ms=now_ms
    )


def verify_gateway(compact, *, node_id="n1", nonce=NONCE, pins=(PIN,), now_ms=NOW_MS):
    return websocket_proofs.verify_gateway_proof(
        compact, node_id=node_id, nonce=nonce, serving_ca_pins=pins, now_ms=now_ms
    )


def test_both_show_what_they_were_made_of():
    proven = verify_node(node_proof())
    assert (proven.claims, proven.certificate.identity.node_id) == (CLAIMS, "n1")
    assert proven.expires_at_ms - NOW_MS == 120_000
    assert verify_gateway(gateway_proof()) == GATEWAY


@pytest.mark.parametrize(
    "verify",
    [
        lambda: verify_node(node_proof(), nonce="m" * 43),
        lambda: verify_node(node_proof(), host="other"),
        lambda: verify_node(node_proof(), now_ms=NOW_MS + 61_000),
        lambda: verify_node(node_proof(), now_ms=NOW_MS - 61_000),
        lambda: verify_node(gateway_proof()),
        lambda: verify_gateway(gateway_proof(), node_id="n2"),
        lambda: verify_gateway(gateway_proof(), nonce="m" * 43),
        lambda: verify_gateway(gateway_proof(), now_ms=NOW_MS + 61_000),
        lambda: verify_gateway(node_proof()),
    ],
)
def test_neither_is_good_elsewhere(verify):
    with pytest.raises(Refused) as refused:
        verify()
    assert refused.value.reason == Reason.BAD_PROOF


def library_proof(*, audience="gw", **header):
    chain = [base64.b64encode(one).decode() for one in der(NODE, NODE_CA.certificate)]
    now_s = NOW_MS // 1000
    claims = {"sub": "n1", "aud": audience, "nonce": NONCE, "jti": "p1", "iat": now_s, "exp": now_s + 60}
    registry = jws.JWSRegistry()
    registry.max_header_length = 4096
    header = {"alg": "ES256", "typ": "bc-agent-proof+jwt", "x5c": chain, **header}
    return jwt.encode(header, claims, ECKey.import_key(KEY), registry=registry)


@pytest.mark.parametrize("form", [{}, {"kid": "any name"}, {"audience": ["gw"]}])
def test_a_proof_may_be_written_as_jwt_libraries_do(form):
    assert verify_node(library_proof(**form)).claims.host == "gw"


@pytest.mark.parametrize(
    ("form", "why"),
    [
        ({"audience": []}, "aud names 0 hosts"),
        ({"audience": ["gw", "other"]}, "aud names 2 hosts"),
        ({"audience": [["gw"]]}, "aud is not a string"),
        ({"audience": ["other"]}, "for the host 'other'"),
        ({"cty": "JWT"}, "at most a kid besides"),
    ],
)
def test_other_audiences_and_headers_are_refused(form, why):
    with pytest.raises(Refused, match=why):
        verify_node(library_proof(**form))


def test_a_gateway_of_another_installation_is_named_as_such():
    with pytest.raises(Refused, match="does not come from the pinned serving CA"):
        verify_gateway(gateway_proof(), pins=("ab" * 32,))


@settings(max_examples=200, deadline=None)
@given(st.data())
def test_no_character_of_a_proof_can_be_altered(data):
    """Except in the second form that each ECDSA signature has, which is another signature of the same content."""
    compact, verify = data.draw(st.sampled_from([(node_proof(), verify_node), (gateway_proof(), verify_gateway)]))
    at = data.draw(st.integers(0, len(compact) - 1))
    other = data.draw(st.sampled_from("aZ09-_.=\0é"))
    if compact[at] != other:
        with pytest.raises(Refused):
            verify(compact[:at] + other + compact[at + 1 :])


@given(st.sampled_from(Status), st.sampled_from(["", *Reason]), st.integers(0, 900_000) | st.none())
def test_a_close_frame_says_what_the_trailers_said(status, reason, pushback_ms):
    trailers = {REASON_TRAILER: reason, "grpc-retry-pushback-ms": "" if pushback_ms is None else str(pushback_ms)}
    code, text = websocket.encode_close(status, {**trailers, "x-bc-server-time": "1800000000000"})
    assert len(text.encode()) <= 123
    decoded = websocket.decode_close(code, text)
    assert decoded is not None
    if code >= websocket.STATUS_CODE_BASE:
        assert decoded[0] == status
    assert decoded[1] == {name: value for name, value in trailers.items() if value} | {
        "x-bc-server-time": "1800000000000"
    }
