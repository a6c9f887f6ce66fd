"""The implementation of `Cluster` for a real Ceph cluster.

`programs.call` runs the named method in `librados_child`. *Records* are named texts that the agents store in the pool.
A *probe* is a small image with which one host tests the pool. `find_image` returns an empty `id` for a missing image,
and `is_whole` says whether the image's creation has finished.
"""

from __future__ import annotations

import asyncio
import errno
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.storage import answers, capabilities, health, monitors
from bettercompute.daemon.storage.cluster import Grant, Image, PoolDescription
from bettercompute.daemon.storage.programs import CephPrograms, Login, failure
from bettercompute.protocol import messages, pool_probes
from bettercompute.vms.storage.pool_disks import FIRMWARE_OBJECT

__all__: list[str] = []

# A fence (a blocklist entry) must not expire while the host's VMs may still run. Ceph's default is an hour.
_FENCE_S: Final = 10 * 365 * 86_400
_REMOVAL_TIMEOUT_MS: Final = 30 * 60_000
# A pool's status waits for the removal of deleted disks, so each attempt is short. It searches a listing of the pool
# for their objects for `_LISTING_MS`, and if that is not enough, removes objects by name for `_REMOVING_MS`.
_LISTING_MS: Final = 60_000
_REMOVING_MS: Final = 5 * 60_000
_CLONE_SEARCH_TIMEOUT_MS: Final = 2 * 60_000
# Ceph's default `nearfull` ratio for OSDs.
_NEAR_QUOTA_PERCENT: Final = 85
_MISSING_POOL_OR_IMAGE: Final = re.compile(rf"error (opening pool|listing watchers) .*\({errno.ENOENT}\)".encode())
_ATTACKS: Final = {"read": "read another disk", "blocklist": "blocklist another host"}


@dataclass(frozen=True, slots=True)
class CephCluster:
    """One pool. `Cluster` describes the methods."""

    programs: CephPrograms

    async def fsid(self) -> str:
        """Return the id of the cluster."""
        return str(await self.programs.call("fsid"))

    async def describe(self) -> PoolDescription:
        """Ask the monitors about the pool."""
        reply = await self.programs.call("describe")
        await self.programs.fallback.remember(reply["mon dump"])
        address_lists = [monitor["public_addrs"]["addrvec"] for monitor in reply["mon dump"]["mons"]]
        osds = reply["osd dump"]["osds"]
        # Images may keep their data in a second Ceph pool, such as an erasure-coded one. Either pool can be full.
        names = {self.programs.pool, reply["data pool"]}
        pools = {name: _pool_in(reply["osd dump"], name) for name in names}
        flags = {flag for pool in pools.values() for flag in pool["flags_names"].split(",")}
        # Without a manager, the monitors have no usage.
        usage = {pool["name"]: pool["stats"] for pool in reply["df"]["pools"]}.get(reply["data pool"], {})
        used_bytes, available_bytes = _used_and_available_bytes(usage, reply["quotas"].get(reply["data pool"]))
        if any(map(_is_near_quota, reply["quotas"].values())):
            flags.add("nearfull")
        return PoolDescription(
            monitors=tuple(map(_preferred_address, address_lists)),
            ceph_version=_oldest_version(reply["mon versions"]),
            osds=len(osds),
            used_bytes=used_bytes,
            available_bytes=available_bytes,
            fullness="full" if "full" in flags else "nearfull" if flags & {"nearfull", "backfillfull"} else "ok",
            own_addresses=answers.parse_addresses(reply["own"]),
            server_addresses=health.server_addresses(reply),
            degradation=health.describe_degradation(reply, pools.values()),
            up_osd_addresses=health.up_osd_addresses(reply),
        )

    async def check(self) -> list[messages.HostCheck]:
        """Test what a host's key can and cannot do, and whether the agent's configuration names all monitors.

        It makes a key for one test image, `own`, and tries that key on `own` and on a second image, `other`.
        The test images have fixed names, so a check removes what a killed check has left.
        """
        own, other = [await self.create_image(f"bc-check-{name}", size_bytes=1 << 20) for name in ("own", "other")]
        snapshot_number = await self.create_snapshot(other, "check")
        user = f"bc-check-{own.id}"
        await self.revoke(user)  # a killed check may have left its key
        # This key is not tied to an IP address, because an agent may reach each Ceph daemon from a different one. The
        # hosts' probes test keys that are tied to an address.
        login = Login(user, await self.grant(Grant(user=user, image=own, address="")))
        own_pool = (await self.programs.call("data_of", image_id=own.id))["pool"]
        try:
            own_prefix = (await self.programs.call("find_image", name=own.name))["prefix"]
            other_pool = (await self.programs.call("data_of", image_id=other.id))["pool"]
            allowed = await self.programs.call(
                "attempt",
                login=login,
                own=[own_pool, own_prefix],
                other_id=other.id,
                snapshot=[other_pool, snapshot_number],
            )
        finally:
            await self.revoke(user)
        await self._remove({own: (), other: (snapshot_number,)}, sizes_bytes={}, listing_ms=0)
        warnings = await monitors.check(
            await self._ask("mon dump"),
            mon_host=await self.programs.call("configured_monitors"),
            config=str(self.programs.settings.config),
        )
        return [*warnings, *await self._check_watchers(), *_key_checks(allowed, data_pool=own_pool)]

    async def _check_watchers(self) -> list[messages.HostCheck]:
        """Warn of a pool that would stop automatic fences, which need the watchers of a host's disks in all pools."""
        for pool, grant in {grant.image.pool: grant for grant in await self.grants()}.items():
            try:
                await self.watchers(grant.image)
            except HandlerFailed as error:
                message = (
                    f"hosts with keys to the Ceph pool {pool}, such as client.{grant.user}, cannot be fenced "
                    f"automatically ({error.message}): make the pool readable for this agent, or delete unused keys"
                )
                return [
                    messages.HostCheck(name="watchers", outcome="warning", reason="watchers-unknown", message=message)
                ]
        return []

    async def read(self, names: Collection[str]) -> dict[str, str]:
        """Return these records by name. A missing one is the empty string."""
        found = await self.programs.call("read", names=list(names))
        return {name: found.get(name, "") for name in names}

    async def scan(self, prefix: str, *, after: str, limit: int) -> dict[str, str]:
        """Return the first records with a prefix."""
        return dict(await self.programs.call("scan", prefix=prefix, after=after, limit=limit))

    async def commit(self, changes: Mapping[str, str], *, expected: Mapping[str, str]) -> bool:
        """Compare and set records. It is not retried: a retry would take its own first write for a conflict."""
        return bool(await self.programs.call("commit", once=True, changes=dict(changes), expected=dict(expected)))

    async def create_image(self, name: str, *, size_bytes: int) -> Image:
        """Make an image with only the feature `layering`: locks would keep a VM from booting after a crash."""
        create = ("rbd", "create", name, "--size", f"{size_bytes}B", "--image-feature", "layering")
        outcome = await self.programs.run(*create)
        found = await self.programs.call("find_image", name=name)
        if found["id"] and not found["is_whole"]:
            # Either `rbd create` was killed, or another agent is still running it. Wait out its time limit.
            await asyncio.sleep(self.programs.answer_ms / 1000)
            if found == await self.programs.call("find_image", name=name):  # unchanged, so it was killed
                half_made = Image(pool=self.programs.pool, name=name, id=found["id"])
                await self._remove({half_made: ()}, sizes_bytes={}, listing_ms=0)
                outcome = await self.programs.run(*create)
            found = await self.programs.call("find_image", name=name)
        if not found["is_whole"]:
            raise failure(outcome)
        # Copy the id of the data pool out of the image's header now, because a host can forge the header later.
        await self.programs.call("record_data_pool", image_id=found["id"])
        return Image(pool=self.programs.pool, name=name, id=found["id"])

    async def probe_image(self, address: str) -> Image:
        """Return a host's probe image. Every status command needs them all, so `rbd` runs only for a missing one."""
        name = pool_probes.image_name(address)
        found = await self.programs.call("find_image", name=name)
        if not found["is_whole"]:
            return await self.create_image(name, size_bytes=pool_probes.SIZE_BYTES)
        await self.programs.call("record_data_pool", image_id=found["id"])
        return Image(pool=self.programs.pool, name=name, id=found["id"])

    async def grow_image(self, image: Image, *, size_bytes: int) -> None:
        """Grow an image to at least `size_bytes`."""
        resize = ("rbd", "resize", "--no-progress", image.name, "--size", f"{size_bytes}B")
        outcome = await self.programs.run(*resize, login=await self._agent_login(image))
        # It also fails if the image is large enough already.
        if outcome.exit_code and (await self.programs.call("find_image", name=image.name))["size_bytes"] < size_bytes:
            raise failure(outcome)

    async def find_dependents(self, images: Collection[Image]) -> dict[Image, str]:
        """Return the images that a clone, a mirror or an `rbd migration` still needs, each with the reason.

        The search covers the whole cluster, so it runs only for suspect images. If it fails, they all count as needed.
        """
        by_id = {image.id: image for image in images}
        suspects = await self.programs.call(
            "may_have_dependents", image_ids=list(by_id), timeout_ms=_CLONE_SEARCH_TIMEOUT_MS
        )
        if not suspects:
            return {}
        try:
            found = await self.programs.call("find_dependents", image_ids=suspects, timeout_ms=_CLONE_SEARCH_TIMEOUT_MS)
        except HandlerFailed as error:
            found = dict.fromkeys(suspects, f"the search for its clones has failed: {error.message}")
        return {by_id[image_id]: why for image_id, why in found.items()}

    async def remove_images(self, images: Mapping[Image, Collection[int]], *, sizes_bytes: Mapping[Image, int]) -> None:
        """Remove images. A small pool is listed to find their objects, whose names a host can choose freely."""
        await self._remove(images, sizes_bytes=sizes_bytes, listing_ms=_LISTING_MS)

    async def watchers(self, image: Image) -> frozenset[str]:
        """Return the IP addresses that have an image open, without opening it.

        `image.pool` may come from a key, which outlives its pool. If that pool was only renamed, its clients write on.
        So an image counts as missing only if no pool has it.
        """
        list_watchers = ("rados", "listwatchers", f"rbd_header.{image.id}")
        outcome = await replace(self.programs, pool=image.pool).run(*list_watchers)
        if not outcome.exit_code:
            return answers.parse_addresses(outcome.stdout.decode(errors="replace"))
        if not _MISSING_POOL_OR_IMAGE.search(outcome.stderr):
            raise failure(outcome)
        pools = await self.programs.call("pools_with_image", image_id=image.id)
        printed = [await replace(self.programs, pool=pool).output(*list_watchers) for pool in pools]
        return answers.parse_addresses(b"\n".join(printed).decode(errors="replace"))

    async def newest_snapshot_number(self, image: Image) -> int:
        """Return the highest snapshot number assigned in the pool that holds the image's data."""
        data = await self.programs.call("data_of", image_id=image.id)
        return int(_pool_in(await self._ask("osd dump"), data["pool"])["snap_seq"])

    async def create_snapshot(self, image: Image, name: str) -> int:
        """Take a snapshot, and return its number."""
        login = await self._agent_login(image)
        outcome = await self.programs.run("rbd", "snap", "create", "--no-progress", f"{image.name}@{name}", login=login)
        if (number := (await self._snapshots(image, login)).get(name)) is None:
            raise failure(outcome)
        return number

    async def remove_snapshot(self, image: Image, number: int) -> None:
        """Remove a snapshot, unless it is gone."""
        login = await self._agent_login(image)
        remove = ("rbd", "snap", "rm", image.name, "--snap-id", str(number))
        outcome = await self.programs.run(*remove, login=login)
        if outcome.exit_code and number in (await self._snapshots(image, login)).values():
            raise failure(outcome)

    async def grant(self, grant: Grant) -> str:
        """Make a host's key."""
        rights = capabilities.for_host_key(grant, await self._data_prefix(grant.image))
        return await self._get_or_create_key(grant.user, rights)

    async def revoke(self, user: str) -> None:
        """Delete a key."""
        await self._ask("auth rm", entity=f"client.{user}")

    async def grants(self) -> list[Grant]:
        """Return the hosts' keys to disks."""
        return [grant for grant in await self._all_grants() if not grant.user.startswith(pool_probes.PREFIX)]

    async def probes(self) -> list[Grant]:
        """Return the keys of this pool's probes."""
        own = (grant for grant in await self._all_grants() if grant.image.pool == self.programs.pool)
        return [grant for grant in own if grant.image.name.startswith(pool_probes.PREFIX)]

    async def _all_grants(self) -> list[Grant]:
        users = await self.programs.call("users")
        found = (capabilities.parse_grant(name.removeprefix("client."), osds) for name, osds in users.items())
        return [grant for grant in found if grant is not None]

    async def services_at(self, address: str) -> list[str]:
        """Return the live metadata servers and gateways at an IP address."""
        return health.find_services({prefix: await self._ask(prefix) for prefix in ("fs dump", "status")}, address)

    async def block(self, address: str) -> None:
        """Blocklist an IP address."""
        await self.programs.call("block", address=_bracketed(address), seconds=_FENCE_S)

    async def unblock(self, address: str) -> None:
        """Remove an IP address from the blocklist."""
        await self.programs.call("unblock", address=_bracketed(address), seconds=_FENCE_S)

    async def _ask(self, prefix: str, **arguments: object) -> Any:
        return await self.programs.call("ask", command={"prefix": prefix, **arguments})

    async def _data_prefix(self, image: Image) -> str:
        return str((await self.programs.call("data_of", image_id=image.id))["prefix"])

    async def _get_or_create_key(self, user: str, rights: list[str]) -> str:
        return str((await self._ask("auth get-or-create-key", entity=f"client.{user}", caps=rights))["key"])

    async def _agent_login(self, image: Image) -> Login:
        """Return the agent's own key for an image. It never leaves the agent, and is deleted with the image."""
        rights = capabilities.for_agent_key(image, await self._data_prefix(image))
        return Login(image.agents_user, await self._get_or_create_key(image.agents_user, rights))

    async def _snapshots(self, image: Image, login: Login) -> dict[str, int]:
        listed = await self.programs.output("rbd", "snap", "ls", image.name, "--format", "json", login=login)
        return answers.parse_snapshot_numbers(listed)

    async def _remove(
        self, images: Mapping[Image, Collection[int]], *, sizes_bytes: Mapping[Image, int], listing_ms: int
    ) -> None:
        """Remove images, each with its snapshot numbers.

        An image that is not in `sizes_bytes` has never had data. `listing_ms=0` skips the listing of the pool.
        """
        listed = [
            {
                "name": image.name,
                "id": image.id,
                "snapshots": list(numbers),
                "size_bytes": sizes_bytes.get(image, 0),
                "suffixes": [FIRMWARE_OBJECT],
            }
            for image, numbers in images.items()
        ]
        if not await self.programs.call(
            "remove_images",
            images=listed,
            listing_ms=listing_ms,
            removing_ms=_REMOVING_MS,
            timeout_ms=_REMOVAL_TIMEOUT_MS,
        ):
            raise HandlerFailed("unfinished", "the images have many objects, and the next attempt removes more of them")
        for image in images:
            await self.revoke(image.agents_user)


def _key_checks(allowed: Collection[str], *, data_pool: str) -> list[messages.HostCheck]:
    """Judge the operations that Ceph has allowed to a host's key. It should allow only `write`."""
    checks = [_key_check("write", "write" in allowed, f"cannot write its own disk in {data_pool}: see the OSDs' logs")]
    for name, attack in _ATTACKS.items():
        checks.append(_key_check(name, name not in allowed, f"can {attack}: check that the cluster requires cephx"))
    if "snapshot" in allowed:
        # Only a warning: Ceph 18.2.7 allows it to every key that may write, so an operator has no remedy.
        warning = (
            "this release of Ceph lets root on any host destroy the snapshots of all disks: rely on backups, "
            "and take full ones after a host was broken into"
        )
        checks.append(
            messages.HostCheck(name="key-snapshot", outcome="warning", reason="snapshots-exposed", message=warning)
        )
    else:
        checks.append(messages.HostCheck(name="key-snapshot", outcome="ok"))
    return checks


def _key_check(name: str, has_passed: bool, problem: str) -> messages.HostCheck:
    if has_passed:
        return messages.HostCheck(name=f"key-{name}", outcome="ok", reason="", message="")
    return messages.HostCheck(
        name=f"key-{name}", outcome="failed", reason="key-unfit", message=f"a host's key {problem}"
    )


def _preferred_address(addresses: list[dict[str, str]]) -> str:
    """Return a monitor's address for the protocol v2, or its first address if it has none."""
    return max(addresses, key=lambda address: address["type"] == "v2")["addr"]


def _oldest_version(banners: Collection[str]) -> str:
    """Return the lowest version number in texts such as `ceph version 18.2.7 ...`."""
    versions = re.findall(r"version (\d+)\.(\d+)\.(\d+)", " ".join(banners))
    return ".".join(min(versions, key=lambda parts: [int(part) for part in parts], default=()))


def _is_near_quota(quota: Mapping[str, int]) -> bool:
    """Return whether a pool has nearly used up a quota. Ceph flags it only at the quota, when all writes wait."""
    limits_and_counts = ((quota[f"quota_max_{unit}"], quota[f"current_num_{unit}"]) for unit in ("bytes", "objects"))
    return any(limit and count * 100 >= limit * _NEAR_QUOTA_PERCENT for limit, count in limits_and_counts)


def _used_and_available_bytes(usage: Mapping[str, int], quota: Mapping[str, int] | None) -> tuple[int, int]:
    """Return the figures of `df`, or those of `osd pool get-quota` if the quota leaves less free space.

    A quota counts each object up to its end. `stored` in `df` leaves out the holes, such as what a guest has trimmed.
    """
    available_bytes = usage.get("max_avail", 0)
    if quota and quota["quota_max_bytes"]:
        left_bytes = max(quota["quota_max_bytes"] - quota["current_num_bytes"], 0)
        if left_bytes < available_bytes:
            return max(quota["current_num_bytes"], 0), left_bytes
    return usage.get("stored", 0), available_bytes


def _pool_in(osd_map: dict[str, Any], name: str) -> dict[str, Any]:
    for pool in osd_map["pools"]:
        if pool["pool_name"] == name:
            return dict(pool)
    raise HandlerFailed("no-pool", f"Ceph's pool {name} has just been removed or renamed")


def _bracketed(address: str) -> str:
    return f"[{address}]" if ":" in address else address
