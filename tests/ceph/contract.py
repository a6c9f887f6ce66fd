"""What every `Cluster` does. The simulated one and real Ceph are held to the same steps."""

from dataclasses import replace

from bettercompute.daemon.storage.cluster import Grant


async def keeps_records(cluster):
    assert await cluster.scan("a/", after="", limit=5) == {}
    assert await cluster.commit({"a/1": "one", "a/2": "two", "a/3": "three", "b": "x"}, expected={"a/1": ""})
    for wrong in ({"a/1": ""}, {"a/1": "on"}, {"a/1": "one", "absent": "x"}):
        assert not await cluster.commit({"a/1": "", "a/4": "four"}, expected=wrong)
    assert await cluster.scan("a/", after="a/1", limit=1) == {"a/2": "two"}
    assert await cluster.commit({"a/2": ""}, expected={"a/2": "two"})
    assert await cluster.scan("a/", after="", limit=5) == {"a/1": "one", "a/3": "three"}
    assert await cluster.read(["a/2", "b"]) == {"a/2": "", "b": "x"}


async def repeats_every_step(cluster):
    image, again = [await cluster.create_image("bc-contract", size_bytes=size << 20) for size in (8, 4)]
    assert image == again
    for size in (16, 16, 8):
        await cluster.grow_image(image, size_bytes=size << 20)

    newest = await cluster.newest_snapshot_number(image)
    first, again, second = [await cluster.create_snapshot(image, name) for name in ("first", "first", "second")]
    assert newest < first == again < second <= await cluster.newest_snapshot_number(image)

    grant = Grant(user="bc-contract", image=image, address="2001:db8::7")
    assert await cluster.grant(grant) == await cluster.grant(grant)
    assert grant in await cluster.grants()
    for _ in range(2):
        await cluster.remove_snapshot(image, first)
        await cluster.revoke(grant.user)
        await cluster.block(grant.address)
    assert grant not in await cluster.grants()
    for _ in range(2):
        await cluster.unblock(grant.address)
        await cluster.remove_images({image: [first, second]}, sizes_bytes={image: 16 << 20})
    assert await cluster.watchers(image) == await cluster.watchers(replace(image, pool="deleted")) == frozenset()
    assert (await cluster.create_image(image.name, size_bytes=1 << 20)).id != image.id


async def keeps_probes_apart_from_disks(cluster):
    image = await cluster.probe_image("2001:db8::7")
    assert await cluster.probe_image("2001:db8::7") == image
    await cluster.grant(grant := Grant(user=f"bc-probe-{image.id}", image=image, address="2001:db8::7"))
    assert (await cluster.probes(), await cluster.grants()) == ([grant], [])
    await cluster.revoke(grant.user)
    assert await cluster.probes() == []


STEPS = (keeps_probes_apart_from_disks, keeps_records, repeats_every_step)
