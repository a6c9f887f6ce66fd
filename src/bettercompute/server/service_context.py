"""Build the `ServiceContext` of a process. Every role takes it from here, so that none can forget a setting."""

from __future__ import annotations

from collections.abc import Callable

from bettercompute.object_storage import Store
from bettercompute.server.config import ServerConfig
from bettercompute.services.context import ServiceContext
from bettercompute.services.store_client import StoreClient
from bettercompute.store.database import Database
from bettercompute.store.signing import Signing
from bettercompute.world import World

__all__ = ["service_context"]


def service_context(
    config: ServerConfig,
    *,
    database: Database,
    signing: Signing | None,
    world: World,
    store_client: StoreClient | None = None,
    open_store: Callable[[Store], StoreClient] | None = None,
) -> ServiceContext:
    """Return the context. `signing` has no default, because None means that nothing is signed."""
    return ServiceContext(
        database=database,
        world=world,
        trust_domain=config.pki.trust_domain,
        signing=signing,
        allowed_references=tuple(config.secrets.allow),
        backup_store=config.instances.store,
        store_client=store_client,
        confirms_backups=True,
        open_store=open_store,
        nat_with_public_plans=config.instances.nat_with_public_plans,
    )
