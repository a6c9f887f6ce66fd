"""Track which spec values approvers have allowed on this node. See docs/operate/approvals.md, "Specs".

A value is allowed once an approved `spec.allow` has named it, or if it arrived while no approvers were in force.

*Approvers* are the people whose signatures risky changes need. A *unit* is one field of the spec's section `host`.
`approved_values` returns the units that can need approval, whether or not they have it yet. A *document* is a named
value in the daemon's journal.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from bettercompute.daemon.journal.records import SPEC_DOCUMENT, PutDocument
from bettercompute.pki.quorum import ApproverSet
from bettercompute.protocol import messages
from bettercompute.protocol.powers import HOST_INSTANCES, POWERS, approved_values, value_sha256

__all__ = ["AllowedValues"]

_DOCUMENT: Final = "spec-allowed"
# The document begins with its format, so it is never empty: an empty document would be deleted.
_FORMAT: Final = b"\x01"
_DIGEST_BYTES: Final = 32
_KEPT_MAX: Final = 64
# The approval of instances has its own document, so that newer values never evict it from the limited list.
_INSTANCES_DOCUMENT: Final = "instances-allowed"


class AllowedValues:
    """The digests of the newest allowed values. The caller must write the returned documents to the journal."""

    def __init__(self, documents: Mapping[str, bytes], *, approvers: Callable[[], ApproverSet]) -> None:
        self._approvers = approvers
        self._instances_allowed = _INSTANCES_DOCUMENT in documents
        stored = documents.get(_DOCUMENT)
        if stored is None:
            # This document is written with every spec. So a spec without it is from a release without approvals, and
            # its values are in effect.
            host = messages.DesiredStateBody.FromString(documents.get(SPEC_DOCUMENT, b"")).full.host
            self._digests = [value_sha256(value) for value in approved_values(host).values()]
        else:
            self._digests = [stored[at : at + _DIGEST_BYTES] for at in range(len(_FORMAT), len(stored), _DIGEST_BYTES)]

    def unapproved(self, host: messages.HostSection) -> list[str]:
        """Return the units of `host` that wait for approvers."""
        return [
            name
            for name, value in approved_values(host).items()
            if self._needs_approval(name) and value_sha256(value) not in self._digests
        ]

    def allow(self, host: messages.HostSection) -> PutDocument:
        """Allow the values that approvers have signed."""
        return self._add([value_sha256(value) for value in approved_values(host).values()])

    def arrived(self, host: messages.HostSection) -> PutDocument:
        """Note the values of a new generation. Allowed values stay allowed, even if approvers are added later."""
        waiting = self.unapproved(host)
        return self._add([value_sha256(value) for name, value in approved_values(host).items() if name not in waiting])

    def hosts_instances(self) -> bool:
        """Return whether approvers have let this node host instances, or need not be asked."""
        return self._instances_allowed or not self._needs_approval(HOST_INSTANCES)

    def allow_instances(self) -> PutDocument:
        """Let this node host instances from now on."""
        self._instances_allowed = True
        return PutDocument(_INSTANCES_DOCUMENT, _FORMAT)

    def _needs_approval(self, name: str) -> bool:
        approvers = self._approvers()
        # A tier is a class of destructive actions. Approval is needed if the approvers cover a tier of this action.
        return bool(approvers.keys) and not POWERS[name].tiers.isdisjoint(approvers.tiers)

    def _add(self, digests: list[bytes]) -> PutDocument:
        """Make these digests the newest ones, and drop the oldest beyond the limit."""
        older = [digest for digest in self._digests if digest not in digests]
        self._digests = [*older, *digests][-_KEPT_MAX:]
        return PutDocument(_DOCUMENT, _FORMAT + b"".join(self._digests))
