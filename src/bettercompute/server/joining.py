"""The services of this process that need the installation's keys. The API shares them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from bettercompute.gateway.node_requests import NO_REQUESTS, NodeRequests
from bettercompute.object_storage import Store
from bettercompute.services.context import JoinEndpoint
from bettercompute.services.installation import Installation
from bettercompute.services.join import JoinService
from bettercompute.services.keys import KeyRing
from bettercompute.services.secrets.broker import SecretBroker
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.services.store_client import StoreClient
from bettercompute.services.workload_tokens import WorkloadTokenIssuer
from bettercompute.store.database import Database


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinParts:
    """JoinService and the other services for nodes, with their database pool, keys and settings."""

    database: Database
    keys: KeyRing
    installation: Installation
    service: JoinService
    secrets: SecretStore | None = None
    tokens: WorkloadTokenIssuer | None = None
    requests: NodeRequests = NO_REQUESTS
    broker: SecretBroker | None = None
    # Clients of backup storage: one for the configured storage, and a function that opens any other.
    store_client: StoreClient | None = None
    open_store: Callable[[Store], StoreClient] | None = None


def join_endpoint(installation: Installation, keys: KeyRing) -> JoinEndpoint:
    """Return the addresses and public keys that go into this process's join strings."""
    return JoinEndpoint(
        gateway_urls=installation.gateway_urls,
        serving_ca_pins=(keys.read().serving_ca_pin,),
        join_signing_key=keys.read().join_signing.public_key(),
        join_encryption_key=keys.read().join_encryption.public_key(),
    )
