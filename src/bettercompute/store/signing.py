"""Choose the signing key. The transaction that stores a signature also looks up the current command root.

So all processes switch to a new root at the same instant: when `pki rotate-command-root --stage switch` commits.
A command root is the key that certifies the worker keys, which sign commands and specs.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from bettercompute.errors import Unavailable
from bettercompute.pki.intent import IntentSigner
from bettercompute.pki.rotation import Purpose
from bettercompute.store import trust
from bettercompute.store.database import Queries


@dataclass(frozen=True, slots=True)
class Signing:
    """Signs with the worker keys of this process."""

    under: Callable[[str], IntentSigner | None]
    """Returns the worker key of a command root, by the SHA-256 of the root's key.

    None: this process does not have it.
    """

    async def signer(self, queries: Queries) -> IntentSigner:
        """Return the signer of the current root. Raises Unavailable if this process does not have its worker key."""
        root_sha256 = await trust.key_in_use(queries, Purpose.COMMAND_ROOT)
        if root_sha256 is None:
            raise Unavailable("no command root is in use yet: the control plane is starting")
        return self.held(root_sha256)

    def held(self, root_sha256: str) -> IntentSigner:
        """Return the signer of the given root. Raises Unavailable if this process does not have its worker key."""
        signer = self.under(root_sha256)
        if signer is None:
            raise Unavailable(
                f"this process cannot sign under the command root {root_sha256[:16]}: its key folder lacks that root's "
                "worker key; copy the worker files of the folder in which the rotation was prepared"
            )
        return signer


async def signer_of(signing: Signing | None, queries: Queries) -> IntentSigner | None:
    """Return the current signer, as the transaction `queries` sees it. None: this installation signs nothing."""
    return None if signing is None else await signing.signer(queries)
