"""The holds that a witness of a rollback sets."""

from bettercompute.store import recovery, rollbacks
from bettercompute.store.recovery import Topic


async def test_evidence_sets_the_holds_once(database):
    assert await rollbacks.hold(database, "The backup has later changes.")
    assert await recovery.doubts(database) == [Topic.CHANGES]
    assert not await rollbacks.hold(database, "Another witness agrees.")
    await database.retrying(lambda transaction: recovery.confirm(transaction, Topic.CHANGES))
    assert not await rollbacks.hold(database, "The backup has later changes.")
    assert await recovery.doubts(database) == []
    assert await rollbacks.hold(database, "It has happened again.")
