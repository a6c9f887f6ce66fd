"""The secrets of machines: the passwords of their BMCs, and the user data of deployments.

They are stored under the control plane's own prefix, so no route lists or changes them. The broker gives them only to
commands of internal kinds, whose payloads no operator can choose.

The *broker* is the service that answers nodes' requests for secrets.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.secrets.references import MACHINE_PREFIX, STORED_SCHEME
from bettercompute.services.secrets.stored import VALUE_BYTES_MAX, SecretStore
from bettercompute.store import secrets
from bettercompute.store.database import Transaction

__all__ = ["delete", "delete_referenced", "put", "put_many", "reference"]


def reference(name: str) -> str:
    """Return the reference by which a payload names the secret."""
    return STORED_SCHEME + MACHINE_PREFIX + name


async def put(transaction: Transaction, store: SecretStore, *, name: str, value: bytes) -> str:
    """Store or replace a secret, and return its reference. `name` is, for example, `bmc.rack7-u12`."""
    if len(value) > VALUE_BYTES_MAX:
        raise refuse(Reason.BAD_REQUEST, f"{name} has {len(value)} bytes, the limit is {VALUE_BYTES_MAX}: shorten it")
    await store.put_internal(transaction, name=MACHINE_PREFIX + name, value=value)
    return reference(name)


async def put_many(transaction: Transaction, store: SecretStore, values: Mapping[str, bytes]) -> None:
    """Store or replace small secrets, by name: the passwords of a list of thousands of machines."""
    await store.put_many_internal(transaction, {MACHINE_PREFIX + name: value for name, value in values.items()})


async def delete(transaction: Transaction, *, name: str) -> None:
    """Delete a secret, if it exists."""
    await secrets.delete(transaction, name=MACHINE_PREFIX + name)


async def delete_referenced(transaction: Transaction, references: Iterable[str]) -> None:
    """Delete the secrets of machines that these references name. Others, such as those in Vault, are skipped."""
    for text in references:
        if text.startswith(STORED_SCHEME + MACHINE_PREFIX):
            await secrets.delete(transaction, name=text.removeprefix(STORED_SCHEME))
