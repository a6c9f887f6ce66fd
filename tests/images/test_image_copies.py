"""The life of an image's copy, with a store in memory and played hosts. test_copied_images.py has the real ones."""

import hashlib
from urllib.parse import urlsplit

import pytest

from bettercompute.controllers.image_copies import ImageCopiesController
from bettercompute.object_storage import Store
from bettercompute.protocol import capabilities, messages
from bettercompute.services.doctor.finding import Level
from bettercompute.services.doctor.images import check_images
from bettercompute.store import instances, nodes, stores
from tests.instances.made_up_hosts import host_room
from tests.instances.reporting_plane import status
from tests.instances.shop import CLAIMS, DAY_MS, HOUR_MS, api_context, context, folder, shop, store  # noqa: F401

# ruff: noqa: F811 - fixtures
SOURCE = {"url": "https://mirror.test/os.xz", "checksums_url": "https://mirror.test/SUMS"}
MD5 = {"md5": "0" * 32}


def sha256(content):
    return hashlib.sha256(content).hexdigest()


@pytest.fixture
async def site(shop):
    """Only h1 can download copies. Images are added with an operator's token."""
    async with shop.database.transaction() as transaction:
        wanted = capabilities.labels((*CLAIMS, capabilities.INSTANCE_IMAGE_COPIES))
        await nodes.change_labels(transaction, node_id="h1", source=nodes.SYSTEM, wanted=wanted)
    await shop.add_token("timer")
    await shop.allow(backups=1)
    return shop


async def send(site, content, *, claiming=None, **fields):
    """Begin an upload and store its only part. Return the upload's path."""
    request = {"sha256": sha256(claiming or content), "size_bytes": len(content), **fields}
    path = f"image-uploads/{(await site.ask('POST', 'image-uploads', request, who='timer'))['upload_id']}"
    signed = await site.ask("POST", f"{path}/parts/0", MD5, who="timer")
    site.shelf.files[urlsplit(signed["url"]).path.removeprefix("/backups/")] = content
    return path


def image(content, **fields):
    source = SOURCE | {"published_hash": sha256(b"packed " + content)}
    named = {"url": f"image:{sha256(content)}", "sha256": sha256(content), "format": "raw", "source": source}
    return {"name": "os", "replace": True, **named, **fields}


async def publish(site, content, **fields):
    await site.ask("POST", f"{await send(site, content)}/complete", who="timer")
    return await site.ask("POST", "images", image(content, **fields), who="timer")


async def wait(site, *, hours):
    """Let the time pass and the controller work. Return the contents of the parts that are left."""
    await site.turn_to(site.now_ms + hours * HOUR_MS)
    while await ImageCopiesController(site.context).reconcile():
        pass
    return sorted(content for name, content in site.shelf.files.items() if name.startswith("disks/image-"))


async def entry_of(site, instance_id):
    return (await instances.get(site.database, instance_id)).entry


@pytest.mark.long
async def test_a_broken_upload_leaves_the_old_build_on_sale_and_is_deleted_after_a_day(site):
    await publish(site, b"first")
    begun = await site.ask("POST", "image-uploads", {"sha256": sha256(b"second"), "size_bytes": 40 << 20})
    path = f"image-uploads/{begun['upload_id']}"
    signed = await site.ask("POST", f"{path}/parts/1", MD5)
    assert (begun["parts"], signed["headers"]["if-none-match"]) == (2, "*")
    site.shelf.files[urlsplit(signed["url"]).path.removeprefix("/backups/")] = b"cut"
    assert "has the parts 0 to 1" in await site.refused("POST", f"{path}/parts/2", MD5)
    assert "part 0 is missing" in await site.refused("POST", f"{path}/complete")
    assert "no complete copy" in await site.refused("POST", "images", image(b"second"))
    assert (await site.ask("GET", "images/os"))["sha256"] == sha256(b"first")

    assert await wait(site, hours=23) == [b"cut", b"first"]
    await site.turn_to(site.now_ms + HOUR_MS * 3 // 4)
    assert "has expired" in await site.refused("POST", f"{path}/parts/0", MD5)
    assert (await wait(site, hours=1), len(site.shelf.files)) == ([b"first"], 2)


async def test_a_copy_stays_while_an_image_its_previous_build_or_an_instance_names_it(site):
    await publish(site, b"1")
    web = await site.order("web", image="os")
    for content in (b"2", b"3", b"4"):
        await publish(site, content)
    assert await wait(site, hours=25) == [b"1", b"3", b"4"]
    await site.ask("POST", f"instances/{web}/rebuild", {"image": "demo"})
    assert await wait(site, hours=25) == [b"1", b"3", b"4"]  # the rebuild can be cancelled

    await site.delete(await instances.get(site.database, web))
    await site.ask("DELETE", "images/os")
    assert "holds copies of images (3)" in await site.refused("DELETE", "stores/offsite")
    shown = await site.ask("GET", "stores/offsite")
    assert (shown["backups"], shown["size_bytes"], shown["image_copies"], shown["image_bytes"]) == (0, 0, 3, 3)
    assert await wait(site, hours=2) == [b"1", b"3", b"4"]
    assert (await wait(site, hours=23), site.shelf.files) == ([], {})
    await site.ask("DELETE", "stores/offsite")
    with_password = Store(name="dav", url="https://dav.invalid", authorization="secret://store", recovery_key="age1")
    await stores.insert(site.database, with_password)
    assert "give --no-copy" in await site.refused("POST", "image-uploads", {"sha256": "0" * 64, "size_bytes": 1})


@pytest.mark.long
async def test_a_rollback_rejects_the_build_and_customers_see_no_source(site):
    await publish(site, b"good", title="An OS", default_user="me")
    bad = await publish(site, b"bad", title="An OS", default_user="me", x86_level=3, if_sha256=sha256(b"good"))
    assert "just been replaced" in await site.refused("POST", "images", image(b"good", if_sha256=sha256(b"good")))
    assert "has a query" in await site.refused(
        "POST", "images", image(b"bad", source=image(b"bad")["source"] | {"url": "https://mirror.test/os?key=1"})
    )
    assert "has a fragment" in await site.refused(
        "POST", "images", image(b"bad", source=image(b"bad")["source"] | {"url": "https://mirror.test/os#top"})
    )
    seen = await site.ask("GET", "images/os", who="acme")
    assert [seen[key] for key in ("title", "default_user", "x86_level")] == ["An OS", "me", 3]
    assert [seen[key] for key in ("url", "source", "previous_sha256")] == [None, None, None]
    for path in ("image-uploads", "images/os/rollback"):
        assert (await site.send("POST", path, {}, who="acme")).status_code == 403

    back = await site.ask("POST", "images/os/rollback", who="timer")
    assert (back["url"], back["x86_level"], back["previous_sha256"]) == (f"image:{sha256(b'good')}", 1, None)
    rejected = bad["source"]["published_hash"]
    assert "no previous build" in await site.refused("POST", "images/os/rollback")
    await site.ask("POST", "images/os/checked", {"published_hash": rejected}, who="timer")
    assert "just been replaced" in await site.refused("POST", "images/os/checked", {"published_hash": "0" * 64})
    assert (await publish(site, b"newer"))["source"]["rejected_hash"] == rejected


@pytest.mark.long
async def test_doctor_names_a_copy_that_is_old_or_missing_and_another_upload_replaces_it(site):
    added = await publish(site, b"os")
    await site.turn_to(site.now_ms + 61 * DAY_MS)
    assert (await site.doctor(check_images)).sentence == "these images were not refreshed for 60 days: os"
    await site.ask("POST", "images/os/checked", {"published_hash": added["source"]["published_hash"]})
    assert (await site.doctor(check_images)).level is Level.OK
    assert (await site.ask("POST", "image-uploads", {"sha256": sha256(b"os"), "size_bytes": 2}))["complete"]

    site.shelf.files.clear()
    found = await site.doctor(check_images)
    assert (found.level, found.sentence.endswith("os (part 0 is missing)")) == (Level.FAILED, True)
    await publish(site, b"os")
    assert (await site.doctor(check_images)).level is Level.OK
    for content in (b"x", b"y"):
        await site.turn_to(site.now_ms + 1000)  # the oldest sound copy stays, and the test's clock stands still
        await site.ask("POST", f"{await send(site, content, claiming=b'os', again=True)}/complete")
    assert await wait(site, hours=0) == [b"os", b"y"]
    assert (await site.ask("GET", "stores/offsite"))["image_copies"] == 2


async def test_after_a_restore_nothing_is_deleted_until_a_scan_has_found_the_forgotten_copies(site):
    await site.ask("POST", f"{await send(site, b'known')}/complete")
    put_back = await site.copy_database()
    await publish(site, b"forgotten")
    await send(site, b"cut", size_bytes=4)
    await put_back()
    assert await wait(site, hours=72) == [b"cut", b"forgotten", b"known"]

    found = await site.scan()
    assert (found.image_copies, found.adopted, found.skipped) == ([sha256(b"forgotten")], [], {})
    assert await wait(site, hours=25) == [b"forgotten", b"known"]
    await site.ask("POST", "images", image(b"forgotten"))
    assert await wait(site, hours=7 * 24) == [b"forgotten"]


@pytest.mark.long
async def test_an_older_bcd_gets_no_copy_and_no_build_of_an_image_rescues_another(site):
    await publish(site, b"1")
    order = {"name": "new", "image": "os", "node_id": "h2"}
    assert "capability:instance.image-copies" in await site.refused("POST", "instances", order)
    old = await site.order("old", node_id="h2")
    for verb in ("rebuild", "rescue"):
        refusal = await site.refused("POST", f"instances/{old}/{verb}", {"image": "os"})
        assert "cannot download images from backup storage" in refusal

    web = await site.order("web", image="os")
    await site.ask("POST", f"instances/{web}/backup", {"name": "saved"})
    await site.work()
    clone = await site.order("clone", image="saved")
    await publish(site, b"2")
    for instance_id in (web, clone):
        assert "another build of os" in await site.refused("POST", f"instances/{instance_id}/rescue", {"image": "os"})


async def test_an_image_and_its_backups_go_only_where_guests_get_its_x86_level(site):
    async def states(node_id, level):
        room = host_room()
        room.x86_level = level
        models = ["Nehalem", "Haswell-noTSX"]
        await site.signs(node_id, at_ms=site.now_ms, room=room, knows_assignments=True, cpu_models=models)

    v3 = {"name": "v3", "url": "https://mirror.test/v3", "sha256": "33" * 32, "format": "raw", "x86_level": 3}
    await site.ask("POST", "images", v3)
    web, other = await site.order("web", image="v3"), await site.order("other", node_id="h2")
    await site.ask("POST", f"instances/{web}/backup", {"name": "saved"})
    await site.work()
    await states("h2", 2)
    too_old = "cpu-level 1 (the image needs x86-64-v3, and the guests of h2 get v2)"
    for name in ("v3", "saved"):
        order = {"name": "new", "image": name, "owner": "acme", "node_id": "h2"}
        assert too_old in await site.refused("POST", "instances", order)
    assert too_old in await site.refused("POST", f"instances/{web}/move", {"live": False})
    assert "the instance gets v2" in await site.refused("POST", f"instances/{other}/rebuild", {"image": "v3"})

    await states("h1", 4)
    await states("h2", 4)
    model = {"model": "Nehalem"}
    assert "web on h1 needs x86-64-v3" in await site.refused("POST", "capacity/cpu-model", model | {"node_ids": ["h1"]})
    await site.ask("POST", "capacity/cpu-model", model | {"node_ids": ["h2"]})
    assert too_old in await site.refused("POST", "instances", order)
    await site.ask("POST", "capacity/cpu-model", {"model": "Haswell-noTSX", "node_ids": ["h2"]})
    await site.ask("POST", "instances", order)


@pytest.mark.long
async def test_a_new_url_of_a_file_serves_the_instances_that_name_its_hash(site):
    dated = {"name": "os", "url": "https://mirror.test/20260421/os", "sha256": sha256(b"os"), "format": "raw"}
    await site.ask("POST", "images", dated)
    made, waiting = await site.order("made", image="os"), await site.order("waiting", image="os", runs=False)
    entry = await entry_of(site, waiting)
    await site.signs("h1", status(entry, messages.INSTANCE_STATE_FAILED, reason="download-failed"), at_ms=site.now_ms)
    assert (await site.doctor(check_images)).sentence.endswith("os (download-failed, instances: 1)")

    await site.ask("POST", "images", dated | {"name": "theirs", "url": "https://zeta.test/os", "owner": "zeta"})
    assert await entry_of(site, waiting) == entry
    await site.turn_to(site.now_ms + 1_000)
    await site.ask("POST", "images", dated | {"url": "https://archive.test/os", "replace": True})
    assert (await entry_of(site, waiting)).image.url == "https://archive.test/os"
    assert (await entry_of(site, made)).image.url == dated["url"]
    await site.ask("POST", f"instances/{made}/rebuild", {})
    assert (await entry_of(site, made)).image.url == "https://archive.test/os"
