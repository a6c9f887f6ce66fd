"""The node name that a journal belongs to. If the node is renamed, the journal gets a new id.

See docs/install/daemon.md, "After a crash".
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

import structlog

from bettercompute.daemon.journal.journal import Journal
from bettercompute.daemon.journal.records import SPEC_DOCUMENT, PutDocument, RenewJournal, Write

OWNER: Final = "owner"

log = structlog.get_logger("bcd.journal")


async def ensure_owner(journal: Journal, *, name: str, new_journal_id: Callable[[], str]) -> None:
    """Store `name`, a SPIFFE id, as the journal's owner. If the owner has changed, assign a new journal id.

    A new id numbers the events from 1 again. Otherwise the events acked under the old name would look like a gap.
    The old name's desired state is dropped. Commands and events are kept, because they happened on this machine.
    """
    contents = journal.contents
    owner = contents.documents.get(OWNER, b"").decode()
    if owner == name:
        return
    owner_write: Write = PutDocument(OWNER, name.encode())
    if not owner:
        await journal.write(owner_write)
        return
    journal_id = new_journal_id()
    log.warning("the journal belongs to a previous name of this node: assigning a new journal id", name=owner)
    await journal.write(owner_write, RenewJournal(journal_id), PutDocument(SPEC_DOCUMENT, b""))
    last_seq = await journal.last_event_seq()
    meta = replace(contents.meta, journal_id=journal_id, last_event_seq=last_seq, acked_event_seq=0)
    journal.contents = replace(contents, meta=meta)
