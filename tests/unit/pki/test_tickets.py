"""A ticket opens what it was made for, on its own node, within a minute. Only a tunnel's ends can read its frames."""

import json
from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from joserfc import jwt
from joserfc.jwk import KeySet

from bettercompute.errors import Refused
from bettercompute.pki import tickets
from bettercompute.pki.jwe import base64url, base64url_decode
from bettercompute.pki.jwt import make_key_set
from bettercompute.pki.signatures import sign_raw
from bettercompute.pki.tickets import LIFETIME_S, SKEW_S, Ticket, sign_ticket, verify_ticket, write_point
from bettercompute.pki.tunnel_cipher import FrameDirection, FrameOpener, FrameSealer, accept_key, offer_key
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason
from bettercompute.protocol.tunnel_requests import ExecRequest, TcpRequest

NOW_S = 1_800_000_000
WORKER = ec.derive_private_key(0xC0FFEE, ec.SECP256R1())
STRANGER = ec.derive_private_key(0xBAD, ec.SECP256R1())
ONE_USE = ec.derive_private_key(0xBEEF, ec.SECP256R1())
NODE = ec.derive_private_key(0xFACE, ec.SECP256R1())
TICKET = Ticket(
    tunnel_id="0198-tunnel",
    node_id="web-7",
    issuer="bc.local",
    opened_by="night-shift",
    request=ExecRequest(argv=("df", "-h"), environment={"TERM": "xterm"}, why="disk full"),
    one_use_key=write_point(ONE_USE.public_key()),
    issued_at_s=NOW_S,
)
HERE = {"key_set": make_key_set([WORKER.public_key()]), "issuer": "bc.local", "node_id": "web-7"}


def altered(compact, **claims):
    """The same ticket with other claims, signed by the right key."""
    header, payload, _ = compact.split(".")
    fields = {**json.loads(base64url_decode(payload)), **claims}
    fields = {name: value for name, value in fields.items() if value is not None}
    signed = f"{header}.{base64url(json.dumps(fields).encode())}"
    return f"{signed}.{base64url(sign_raw(WORKER, signed.encode()))}"


def test_a_ticket_says_what_it_was_made_for():
    assert verify_ticket(sign_ticket(TICKET, WORKER), now_ms=NOW_S * 1000, **HERE) == TICKET


def test_another_library_verifies_it_by_the_key_set():
    keys = KeySet.import_key_set(json.loads(HERE["key_set"]))
    token = jwt.decode(sign_ticket(TICKET, WORKER), keys, algorithms=["ES256"])
    assert token.header["typ"] == "JWT"
    assert token.claims["aud"] == "node:web-7"
    assert token.claims["exp"] - token.claims["iat"] == 60
    assert token.claims["jti"] == token.claims["sid"] == "0198-tunnel"


def test_a_node_whose_welcome_came_half_a_minute_late_accepts_a_new_ticket():
    assert verify_ticket(sign_ticket(TICKET, WORKER), now_ms=(NOW_S - 30) * 1000, **HERE) == TICKET


@pytest.mark.parametrize("seconds", [-SKEW_S - 1, LIFETIME_S, LIFETIME_S + 1])
def test_a_ticket_is_good_for_a_minute(seconds):
    with pytest.raises(Refused, match=r"valid for 60 s|request a new one"):
        verify_ticket(sign_ticket(TICKET, WORKER), now_ms=(NOW_S + seconds) * 1000, **HERE)


@pytest.mark.parametrize(
    "wrong",
    [
        {"node_id": "web-8"},
        {"issuer": "other.example"},
        {"key_set": make_key_set([STRANGER.public_key()])},
        {"key_set": ""},
        {"key_set": '{"keys": [{"kty": "EC", "crv": "P-256"}]}'},
    ],
)
def test_a_ticket_is_for_one_node_of_one_installation(wrong):
    with pytest.raises(Refused) as refused:
        verify_ticket(sign_ticket(TICKET, WORKER), now_ms=NOW_S * 1000, **{**HERE, **wrong})
    assert refused.value.reason == Reason.BAD_PROOF


@pytest.mark.parametrize(
    "claims",
    [
        {"exp": NOW_S + 3600},
        {"iat": str(NOW_S)},
        {"jti": "another"},
        {"op": "tcp"},
        {"sub": None},
        {"admin": True},
        {"epk": "AAAA"},
        {"request": {"op": "exec", "arguments": ["id"]}},
        {"request": "id"},
    ],
)
def test_even_the_right_key_signs_no_other_form(claims):
    with pytest.raises(Refused):
        verify_ticket(altered(sign_ticket(TICKET, WORKER), **claims), now_ms=NOW_S * 1000, **HERE)


def test_an_altered_ticket_opens_nothing():
    header, payload, signature = sign_ticket(TICKET, WORKER).split(".")
    other = payload[:40] + ("A" if payload[40] != "A" else "B") + payload[41:]
    unsigned = base64url(json.dumps({"alg": "none", "typ": "JWT", "kid": ""}).encode())
    for compact in (f"{header}.{other}.{signature}", f"{unsigned}.{payload}.", "", "..", f"{header}.{payload}"):
        with pytest.raises(Refused):
            verify_ticket(compact, now_ms=NOW_S * 1000, **HERE)


def test_a_request_that_does_not_fit_a_ticket_is_refused_with_the_fix():
    long = replace(TICKET, request=ExecRequest(argv=("echo", "x" * tickets.TICKET_CHARS_MAX)))
    with pytest.raises(Refused, match="on standard input"):
        sign_ticket(long, WORKER)


def opened(**changes):
    compact = sign_ticket(TICKET, WORKER)
    answer = offer_key(b"k" * 32, ticket=TICKET, compact_ticket=compact, node_key=NODE, now_ms=NOW_S * 1000)
    expected = {
        "tunnel_id": TICKET.tunnel_id,
        "compact_ticket": compact,
        "one_use_key": ONE_USE,
        "node_keys": [STRANGER.public_key(), NODE.public_key()],
        "now_ms": NOW_S * 1000,
    }
    return accept_key(answer, **{**expected, **changes})


def test_only_the_tickets_maker_learns_the_tunnels_key():
    assert opened() == b"k" * 32
    for changes in (
        {"one_use_key": STRANGER},
        {"node_keys": [STRANGER.public_key()]},
        {"compact_ticket": sign_ticket(replace(TICKET, request=TcpRequest(host="::1", port=22)), WORKER)},
        {"tunnel_id": "another"},
    ):
        with pytest.raises(Refused):
            opened(**changes)


def test_frames_arrive_once_whole_and_in_order():
    sealer, opener = FrameSealer(b"k" * 32, FrameDirection.TO_NODE), FrameOpener(b"k" * 32, FrameDirection.TO_NODE)
    sent = [messages.TunnelFrame(data=messages.TunnelData(data=bytes([number]))) for number in range(4)]
    first, second, third, fourth = map(sealer.seal, sent)
    assert sent[0].data.data not in first[4:-16]
    assert opener.open(first) == sent[0]
    plain = messages.TunnelFrame(data=messages.TunnelData(data=b"rm -rf /")).SerializeToString()
    backwards = FrameSealer(b"k" * 32, FrameDirection.FROM_NODE)
    for wrong in (first, third, second[:-1] + bytes([second[-1] ^ 1]), plain, backwards.seal(sent[1])):
        with pytest.raises(Refused):
            opener.open(wrong)
    assert [opener.open(message) for message in (second, third, fourth)] == sent[1:]


def test_a_node_that_offers_no_key_is_told_what_to_send():
    plain = messages.TunnelOpened(tunnel_id=TICKET.tunnel_id)
    with pytest.raises(Refused, match="without a signed key, and tunnels are always encrypted"):
        accept_key(plain, tunnel_id=plain.tunnel_id, compact_ticket="", one_use_key=ONE_USE, node_keys=[], now_ms=0)
