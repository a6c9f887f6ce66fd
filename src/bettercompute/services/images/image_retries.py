"""Retry failed image downloads after the same file was added under a new URL."""

from __future__ import annotations

import contextlib
from functools import partial

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.services.context import ServiceContext
from bettercompute.services.images import image_urls
from bettercompute.services.instances import editing, unreported
from bettercompute.store import instances
from bettercompute.store.database import Transaction
from bettercompute.store.instances import Instance

__all__: list[str] = []


async def retry_failed(context: ServiceContext, sha256: bytes, *, asked_by: str) -> None:
    """Give the file's newest URL to each instance whose download of it has failed.

    Each instance is changed in its own transaction, so that only one host is locked at a time.
    """
    caller = editing.make_system_caller(context, asked_by)
    for instance in filter(image_urls.has_failed_download, await instances.failed_with_image(context.database, sha256)):
        # A busy instance gets the URL at its next restart or rebuild.
        with contextlib.suppress(Refused):
            await context.database.retrying(partial(_refresh_urls, caller, instance))


async def _refresh_urls(caller: editing.Asker, instance: Instance, transaction: Transaction) -> None:
    async def edit(transaction: Transaction, entry: messages.InstanceSpec, held: Instance) -> None:
        await unreported.check_hosts_have_reported(transaction, held)
        await image_urls.refresh_urls(transaction, entry, held)

    await editing.change(caller, transaction, instance, edit, verb="image-url")
