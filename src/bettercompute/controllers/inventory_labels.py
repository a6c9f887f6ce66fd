"""The controller of the system labels that come from the inventory, such as `bc.dev/os`.

Gateways only store inventory sections. Deriving the labels here also covers sections that an older release has stored.
"""

from __future__ import annotations

from bettercompute.delivery.inventory_labels import labels_of
from bettercompute.store import inventory
from bettercompute.store.database import Database, Transaction

NAME = "inventory-labels"
INTERVAL_MS = 5_000
BATCH = 500


class InventoryLabelsController:
    """Derives node labels from one page of new inventory sections in each run."""

    name = NAME
    interval_ms = INTERVAL_MS

    def __init__(self, database: Database) -> None:
        self._database = database

    async def reconcile(self) -> bool:
        """Set the labels of new sections. Return whether there may be more."""
        sections = await inventory.unlabelled(self._database, page_size=BATCH)
        if not sections:
            return False
        labels = [
            (section.node_id, key, value)
            for section in sections
            for key, value in labels_of(section.section, section.body).items()
        ]

        async def work(transaction: Transaction) -> None:
            await inventory.set_labels(transaction, labels)
            await inventory.mark_labelled(transaction, sections)

        await self._database.retrying(work)
        return len(sections) == BATCH
