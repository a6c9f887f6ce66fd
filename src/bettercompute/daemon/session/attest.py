"""Signatures of this node: on its status reports, and on the results of command kinds marked `attested`.

They are made with the key of the current identity, so that no gateway can forge them. See
docs/reference/threat-model.md, "Attested results".
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from bettercompute import __version__
from bettercompute.daemon.identity.store import LoadedIdentity
from bettercompute.delivery.commands import CommandState
from bettercompute.pki import signatures
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import attested_report_input, command_update_input
from bettercompute.protocol.kinds import CommandKind
from bettercompute.session.node.inputs import SpecHeld

# How many certificates of the chain go with a signature: only the leaf. A control plane that was restored from a backup
# may lack the leaf, but still has the CA.
LEAF = 1


class NodeAttestor:
    """Signs with the key of the current identity."""

    def __init__(
        self,
        *,
        boot_id: str,
        identity: Callable[[], LoadedIdentity],
        spec: Callable[[], SpecHeld],
        inventory: Callable[[], Mapping[str, bytes]],
        now_ms: Callable[[], int],
        session_id: Callable[[], str] = str,
        add: Callable[[messages.AttestedReportBody], None] = lambda _: None,
    ) -> None:
        """`now_ms` returns the confirmed server time, if available. `add` fills in the instances and the room."""
        self._session_id = session_id
        self._add = add
        self._boot_id = boot_id
        self._identity = identity
        self._spec = spec
        self._inventory = inventory
        self._now_ms = now_ms

    def update(
        self, kind: CommandKind, command_id: str, state: CommandState, result: bytes
    ) -> messages.Signature | None:
        """Sign the result of a command; None for a kind that is not attested."""
        if not kind.attested:
            return None
        signing_input = command_update_input(command_id=command_id, state=state, result=result)
        identity = self._identity()
        return signatures.sign(identity.key, signing_input, chain_der=identity.chain_der[:LEAF])

    def report(self) -> messages.AttestedReport:
        """Return the signed statement: node, boot, version, desired state, inventory and instances."""
        identity, spec = self._identity(), self._spec()
        statement = messages.AttestedReportBody(
            node_id=identity.record.node_id,
            boot_id=self._boot_id,
            at_ms=self._now_ms(),
            daemon_version=__version__,
            applied_generation=spec.applied_generation,
            spec_sha256=spec.spec_sha256,
            inventory=[
                messages.SectionHash(name=name, sha256=digest) for name, digest in sorted(self._inventory().items())
            ],
            session_id=self._session_id(),
        )
        self._add(statement)
        body = statement.SerializeToString(deterministic=True)
        return messages.AttestedReport(
            body=body,
            signature=signatures.sign(identity.key, attested_report_input(body), chain_der=identity.chain_der[:LEAF]),
        )
