"""The pure rules of backups and of copying disks, and the store's configuration."""

import base64
import random
from dataclasses import replace

import pytest

from bettercompute.delivery.commands import CommandState
from bettercompute.errors import Refused
from bettercompute.object_storage import Store
from bettercompute.protocol import messages
from bettercompute.server.config import validate
from bettercompute.vms import changes
from bettercompute.vms.backups import backup_store
from bettercompute.vms.images.images import check_name
from bettercompute.vms.states import State
from bettercompute.workflows import backup, copying
from bettercompute.workflows.copying import Copy, Failed, Keep, Send, Upload

FILE = backup_store.file_name(bytes(16))
URL = f"https://store.test/b/{FILE}"
SENT = Copy(disk_bytes=100, url=URL, command_id="c", tries=1)
RESULT = {"url": URL, "sha256": b"\1" * 32, "format": "qcow2", "size_bytes": 7, "disk_bytes": 100}


def signed(**other):
    return Upload(state=CommandState.SUCCEEDED, signed=messages.InstanceSnapshotResult(**RESULT | other))


def failed(reason):
    return Upload(state=CommandState.FAILED, reason=reason, message="why\x1b")


@pytest.mark.parametrize(
    ("upload", "outcome"),
    [
        (Upload(state=CommandState.RUNNING), None),
        (Upload(state=CommandState.RUNNING, overdue=True), "no-answer"),
        (Upload(state=CommandState.RUNNING, sends=3), None),
        (Upload(state=CommandState.DISPATCHED, sends=4), "journal-lost"),
        (Upload(state=CommandState.EXPIRED), "host-away"),
        (Upload(state=CommandState.CANCELLED), "cancelled"),
        (Upload(state=CommandState.SUCCEEDED, judged=False), None),
        (Upload(state=CommandState.SUCCEEDED), "not-attested"),
        (signed(), Keep(replace(SENT, sha256="01" * 32, format="qcow2", size_bytes=7))),
        (signed(url=URL + "x"), "bad-result"),
        (signed(sha256=b"\1"), "bad-result"),
        (signed(format="vmdk"), "bad-result"),
        (signed(disk_bytes=101), "bad-result"),
        (signed(size_bytes=1 << 63), "bad-result"),
        (failed("journal-lost"), Send()),
        (failed("interrupted"), Send()),
        (failed("store-full"), "store-full"),
        (failed("rejected-unsupported"), "unsupported"),
        (None, "command-gone"),
    ],
)
def test_what_follows_a_command(upload, outcome):
    step = copying.next_step([SENT], upload)
    assert (step.reason if isinstance(step, Failed) else step) == outcome
    assert not isinstance(step, Failed) or step.message.isprintable()


@pytest.mark.parametrize(
    ("state", "options", "says"),
    [
        (State.RUNNING, {"keep": 0}, "give 1 to 1,000"),
        (State.RUNNING, {"backups": 1_000}, "give --keep N"),
        (State.RUNNING, {"host_is_away": True}, "when the host is connected"),
        (State.LOST, {}, "has no disks to back up"),
        (State.STARTING, {}, "has no disks yet"),
    ],
)
def test_a_backup_that_cannot_be_made_is_refused(state, options, says):
    entry = messages.InstanceSpec(name="web", made=state is State.RUNNING)
    with pytest.raises(Refused, match=says):
        backup.check_begin(entry, state, **{"host_is_away": False, "keep": None, "backups": 0} | options)


def test_the_longest_name_of_an_instance_gives_a_valid_name_of_a_backup():
    check_name(backup.default_name("a" * 63, now_ms=0, random=b"\0\1"))
    assert backup.default_name("web", now_ms=86_400_000, random=b"\0\1") == "web-19700102-000000-0001"


def test_a_backup_does_not_wait_for_ever_for_an_instance_that_is_changing():
    assert backup.may_copy(State.STARTING, waited_ms=0) is False
    assert backup.may_copy(State.STARTING, waited_ms=7 * 3_600_000).reason == "not-settled"


def test_a_plain_rebuild_after_a_restore_keeps_the_volumes():
    entry = messages.InstanceSpec(volumes=[{"volume_id": "a", "size_bytes": 9}, {"volume_id": "b", "size_bytes": 1}])
    image = SENT.image(name="saved")
    saved = [messages.InstanceVolume(volume_id=one, size_bytes=5, image=image) for one in "ac"]
    changes.restore_volumes(entry, saved)
    volumes = [(one.volume_id, one.size_bytes, one.image.name) for one in entry.volumes]
    assert volumes == [("a", 9, "saved"), ("b", 1, ""), ("c", 5, "saved")]
    changes.rebuild(entry, State.RUNNING, image=None, ssh_keys=None)
    assert not any(volume.HasField("image") for volume in entry.volumes)


@pytest.mark.parametrize(
    "url",
    [f"https://store.test/b/../{FILE}", f"https://store.test.example/b/{FILE}", f"{URL}?x", "https://store.test/b/"],
)
def test_only_its_own_files_are_in_the_store(url):
    store = Store(url="https://store.test/b/")
    assert store.holds(URL)
    assert not store.holds(url)


@pytest.mark.parametrize(
    ("secret", "header"),
    [
        (b"Bearer a.b:c\n", b"Bearer a.b:c"),
        (b"\xef\xbb\xbfhosts:pass word\r\n", b"Basic " + base64.b64encode(b"hosts:pass word")),
        (b"only-a-password", None),
        (b"Basic a\r\nX-Other: b", None),
        (b"", None),
    ],
)
def test_the_secret_is_a_header_or_a_login_as_people_save_them(secret, header):
    assert backup_store.header_of(secret) == header


@pytest.mark.parametrize(
    ("values", "says"),
    [
        ({"store_url": "store.test/b"}, "write https://HOST/FOLDER"),
        ({"store_url": "https://store.test/b?key=hunter2"}, "without ? or #"),
        ({"store_url": "https://hosts:hunter2@store.test/b"}, "store_authorization names the secret"),
        ({"store_authorization": "Basic hunter2"}, "secrets set NAME"),
    ],
)
def test_a_wrong_store_is_refused_without_repeating_its_password(values, says):
    with pytest.raises(Refused) as refused:
        validate({"instances": values}, where="f.toml")
    assert says in refused.value.message
    assert "hunter2" not in refused.value.message


def test_no_secret_gives_a_header_that_could_break_a_request():
    dice = random.Random(1)
    pieces = [b"Basic", b"a", b" ", b":", b"\r", b"\n", b"\t", b"\0", b"\x7f", b"\xff", b"\xef\xbb\xbf"]
    headers = {backup_store.header_of(b"".join(dice.choices(pieces, k=dice.randrange(7)))) for _ in range(5_000)}
    assert len(headers) > 20
    assert all(one.decode("ascii").isprintable() and one == one.strip() for one in headers - {None})
