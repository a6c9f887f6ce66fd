"""The parts of a spec's `access` section that the control plane writes: the ticket keys and the defaults.

An operator says what is allowed (`ops`, `exec_environment`, `tunnels_max`) and never writes a key. A node without the
section gets it when the first tunnel to it is opened. See docs/reference/threat-model.md, "Tunnels".
"""

from __future__ import annotations

from typing import Final

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.delivery.spec_values import TUNNEL_OPS
from bettercompute.pki.jwt import make_key_set
from bettercompute.protocol import messages

EXEC_ENVIRONMENT: Final = ("TERM", "LANG", "LC_ALL", "LC_CTYPE", "COLORTERM", "TZ")
"""The variables that a program inherits from the user who starts it, unless the section lists others."""


def open_section() -> messages.AccessSection:
    """Return the default section, which allows every kind of tunnel. It applies if no operator has set one."""
    return messages.AccessSection(ops=TUNNEL_OPS, exec_environment=EXEC_ENVIRONMENT)


def with_ticket_keys(spec: messages.NodeSpec, key: ec.EllipticCurvePublicKey, *, issuer: str) -> messages.NodeSpec:
    """Return a spec whose section `access` accepts the tickets of this key and of no other.

    A spec without the section stays without it.
    """
    if not spec.HasField("access"):
        return spec
    completed = messages.NodeSpec()
    completed.CopyFrom(spec)
    completed.access.ticket_jwks = make_key_set([key])
    completed.access.ticket_issuer = issuer
    if not completed.access.exec_environment:
        completed.access.exec_environment.extend(EXEC_ENVIRONMENT)
    return completed
