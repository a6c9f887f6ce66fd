"""The simulated Ceph protects a disk no better than the real one, so that tests on it prove something."""

import pytest

from bettercompute.daemon.simulated_ceph import WATCH_MS, CephState, FolderCeph, Image, User
from bettercompute.system import system_world

OLD, NEW = "192.0.2.1", "192.0.2.2"


@pytest.fixture
def state():
    """The guest `old` has written to the image `disk`."""
    made = CephState(images={"disk": Image(image_id="a", size_bytes=1), "other": Image(image_id="b", size_bytes=1)})
    made.users["user"] = User(key="key", address=OLD, pool="guests", image="disk", image_id="a")
    made.open("old", "disk", address=OLD)
    assert made.write("old", b"1") == "acknowledged"
    return made


def test_a_key_opens_one_image_from_one_address_and_keeps_writing_when_it_is_deleted(state):
    assert state.answer("disk", user="user", key="key", address=OLD) == "answers"
    assert state.answer("disk", user="user", key="key", address=NEW) == "silent"
    assert state.answer("other", user="user", key="key", address=OLD) == "refused"

    del state.users["user"]

    assert state.answer("disk", user="user", key="key", address=OLD) == "key_refused"
    assert state.write("old", b"2") == "acknowledged"


@pytest.mark.parametrize(("is_fenced", "content"), [(True, b"1new"), (False, b"1newlate")])
def test_a_waiting_write_lands_when_the_link_returns_unless_the_fence_still_stands(state, is_fenced, content):
    state.cut.add(OLD)
    assert state.write("old", b"late") == "waits"
    state.blocklist[OLD] = {"guests"}
    state.open("new", "disk", address=NEW)
    assert state.write("new", b"new") == "acknowledged"

    if not is_fenced:
        state.blocklist.clear()
    state.cut.clear()
    state.advance(1)

    assert (state.images["disk"].content, bool(state.conflicts)) == (content, not is_fenced)


@pytest.mark.parametrize(
    "fall_silent", [lambda state: state.cut.add(OLD), lambda state: state.close("old", notifies_ceph=False)]
)
def test_a_watcher_outlives_its_client_by_30_seconds(state, fall_silent):
    fall_silent(state)
    state.advance(1)
    state.advance(WATCH_MS)
    assert state.watchers("disk") == [OLD]
    state.advance(WATCH_MS + 1)
    assert state.watchers("disk") == []


@pytest.mark.parametrize("outage", ["stalled", "full"])
def test_an_outage_makes_writes_wait_and_keeps_watchers(state, outage):
    setattr(state, outage, True)
    assert state.write("old", b"2") == "waits"
    state.advance(10 * WATCH_MS)
    assert (state.images["disk"].content, state.watchers("disk")) == (b"1", [OLD])

    setattr(state, outage, False)
    state.advance(10 * WATCH_MS)
    assert state.images["disk"].content == b"12"


def test_a_copy_over_a_written_disk_is_noticed(state):
    state.overwrite("other", b"Debian")
    assert not state.conflicts
    state.overwrite("disk", b"Debian")
    assert state.conflicts


def test_processes_share_a_cluster_in_a_folder(state, tmp_path):
    first, second = (FolderCeph(system_world().clock, tmp_path / "ceph") for _ in range(2))
    first.state = state
    with first.now():
        state.blocklist[NEW], state.records["guests"] = {"guests"}, {"name": "text"}
        state.write("old", bytes(range(256)))

    with second.now() as read:
        state.now_ms = read.now_ms
        assert read == state
