"""What each request does to an instance's spec, and when it is refused.

Every function edits the spec that it is given. The caller passes a copy with the time of the change.

`entry` is that spec, and `state` is the instance's state as users see it: `OFF` if the guest shut itself down, and
`STOPPED` if a request stopped it. The spec has two counters: raising `boots` makes the host start or restart the guest,
and raising `rebuilds` makes it create the root disk again. `boots_iso` boots from the first CD drive, until the next
stop or restart.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_VOLUMES
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, Reason, conflict, refuse
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import shown
from bettercompute.vms import disk_growth, entries, imports, rebuilds
from bettercompute.vms.backups import backup_store, snapshots
from bettercompute.vms.guest import agent_use
from bettercompute.vms.images import licences
from bettercompute.vms.network import firewalls, rules
from bettercompute.vms.settings import SETTINGS, put
from bettercompute.vms.states import State
from bettercompute.vms.storage import volumes as standalone

__all__ = [
    "Settings",
    "apply",
    "cancel_rebuild",
    "change_cards",
    "check_usable",
    "could_not_rebuild",
    "cut_power",
    "delete",
    "end_rescue",
    "give_gpus",
    "grown",
    "rebuild",
    "rebuilt_at_ms",
    "rescue",
    "restart",
    "restore_volumes",
    "resume_with_owner",
    "revert",
    "rewire",
    "start",
    "stop",
    "suspend_with_owner",
]

# 2020-01-01. Seconds since then stay within the protocol's limit for a uint32 until 2088.
_EPOCH_S: Final = 1_577_836_800
# Prefixes of the reasons for which a host abandons a rebuild before it touches the old disk.
_NO_NEW_DISK_REASONS: Final = ("image-", "download-", "store-", "secret-", "no-disk")


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The settings that a request can change on an instance. None: it stays as it is."""

    vcpus: int | None = None
    memory_bytes: int | None = None
    disk_bytes: int | None = None
    add_volumes: Sequence[int] = ()
    """The size of each new volume, in bytes."""
    grow_volumes: Mapping[str, int] = field(default_factory=dict)
    remove_volumes: Sequence[str] = ()
    allow: Sequence[str] | None = None
    """The inbound rules, such as `tcp/80`."""
    deny_out: Sequence[str] | None = None
    ssh_host_only: bool | None = None
    """Only its host can reach its port 22."""
    bandwidth_bits_per_second: int | None = None
    disk_iops: int | None = None
    disk_bytes_per_second: int | None = None
    protected: bool | None = None
    """Nobody can delete it, rebuild it or remove its volumes."""
    suspended: bool | None = None
    cpu_percent: int | None = None
    connections: int | None = None
    """The limit of the connections that its host tracks for it."""
    shutdown_timeout_ms: int | None = None
    dhcp: bool | None = None
    freeze: bool | None = None
    """Its guest agent freezes its file systems for backups and snapshots."""
    firewalls: Sequence[str] | None = None
    """Names or ids. `apply` only detaches the current firewalls, and keeps their rules.

    The caller attaches the new ones afterwards, with `firewall_members.attach`.
    """
    delete_protection: bool | None = None
    """Its customer cannot delete it, but the provider can."""
    backups: bool | None = None
    """It has the optional backups of its plan."""
    add_firewalls: Sequence[str] | None = None
    remove_firewalls: Sequence[str] | None = None
    """`firewall_members.with_full_firewall_list` turns these two into `firewalls`."""
    licences: Sequence[str] | None = None
    shop_billed: bool | None = None
    """A shop (an external billing system) bills it. The next four fields are terms of the shop's order."""
    included_snapshots: int | None = None
    included_backups: int | None = None
    traffic_reset_day: int | None = None
    extra_traffic_bytes: int | None = None


def start(entry: messages.InstanceSpec, state: State) -> None:
    """Start a guest, unless it runs or is starting."""
    if state not in {State.RUNNING, State.STARTING}:
        restart(entry, state)


def restart(entry: messages.InstanceSpec, state: State) -> None:
    """Boot a guest, and stop it first if it runs."""
    check_usable(entry, state)
    if entry.suspended:
        resume_instance = f"instances set {entry.name} --no-suspended"
        command = f"customers resume {entry.owner}" if entry.suspended_with_owner else resume_instance
        fix = f"first run `better-compute {command}`"
        raise conflict(Code.INSTANCE_SUSPENDED, f"instance {entry.name} is suspended", fix, customer_fix=ASK_PROVIDER)
    # `left_over`: a migration or a recovery has left this copy behind. Such a copy with pooled disks exists only after
    # a restored database has adopted it from a host's report, and is about to be deleted.
    if entry.left_over and entry.HasField("pool"):
        problem = f"instance {entry.name} is a migration's copy, whose disks are another instance's"
        raise conflict(Code.WRONG_STATE, problem, "start that one")
    entry.state = messages.INSTANCE_STATE_RUNNING
    entry.left_over = entry.boots_iso = False
    entry.boots = _next_counter(entry.boots, entry)


def stop(entry: messages.InstanceSpec, state: State) -> None:
    """Stop a guest, and keep it off when its host boots."""
    check_usable(entry, state)
    entry.state = messages.INSTANCE_STATE_STOPPED
    entry.boots_iso = False


def suspend_with_owner(entry: messages.InstanceSpec, *, runs: bool) -> None:
    """Suspend an instance because its owner is suspended, unless it has its own suspension.

    If it `runs` now, it starts again when the owner is resumed.
    """
    if not entry.suspended and entry.state != messages.INSTANCE_STATE_DELETED:
        entry.suspended = entry.suspended_with_owner = True
        entry.starts_at_resume = runs
        entry.state = messages.INSTANCE_STATE_STOPPED


def resume_with_owner(entry: messages.InstanceSpec, state: State) -> None:
    """Undo `suspend_with_owner`."""
    if entry.suspended_with_owner:
        starts = entry.starts_at_resume and state not in {State.DELETING, State.DELETED}
        entry.suspended = entry.suspended_with_owner = entry.starts_at_resume = False
        if starts:
            # Not `state`, because `restart` refuses a lost instance. Such an instance runs once it is
            # recovered, or its host is back.
            restart(entry, State.STOPPED)


def give_gpus(entry: messages.InstanceSpec, device_ids: Sequence[str]) -> None:
    """Boot the instance of a booking with these GPUs. Without any, stop it."""
    entry.device_ids[:] = device_ids
    # GPUs need UEFI. Set it without GPUs too, because the disk must always boot with the same firmware.
    entry.image.firmware = "uefi"
    entry.starts_at_resume = entry.suspended_with_owner and bool(device_ids)
    if device_ids and not entry.suspended:
        entry.state = messages.INSTANCE_STATE_RUNNING
        entry.boots = _next_counter(entry.boots, entry)
    else:
        entry.state = messages.INSTANCE_STATE_STOPPED


def cut_power(entry: messages.InstanceSpec, state: State) -> None:
    """Force this spec's stop or restart, without a guest shutdown. Later stops are graceful again."""
    if state is not State.STOPPED:
        entry.forced_at_ms = entry.changed_at_ms


def delete(entry: messages.InstanceSpec, state: State) -> None:
    """Delete an instance. Deleting it again changes nothing."""
    if state not in {State.DELETING, State.DELETED}:
        # During an import, the source still has the data, and no request could lift the instance's protection.
        if state is not State.IMPORTING:
            entries.check_unprotected(entry)
        entry.state = messages.INSTANCE_STATE_DELETED


def rebuild(
    entry: messages.InstanceSpec, state: State, *, image: messages.InstanceImage | None, ssh_keys: Sequence[str] | None
) -> None:
    """Make the root disk again. A stopped guest stays stopped, and the old system's password is not set again.

    The snapshots stay until the host has confirmed the new disk: see `rebuilds`.
    """
    check_usable(entry, state)
    entries.check_unprotected(entry)
    licences.record_sold_before_reinstall(entry)
    if image is not None:
        set_root_image(entry, image)
    elif imports.has_imported_root_disk(entry):
        problem = f"instance {entry.name} was imported or its image is gone, so it has no image for its root disk"
        fix = "give an image or a backup with --image"
        raise conflict(Code.IMAGE_UNUSABLE, problem, fix, customer_fix="choose an image or a backup")
    if ssh_keys is not None:
        entry.ssh_authorized_keys[:] = entries.parse_ssh_keys(ssh_keys)
    for volume in entry.volumes:
        volume.ClearField("image")  # otherwise the host would recreate the volume too
    entry.ClearField("rescue_image")
    entry.ClearField("rescue_ssh_keys")
    entry.password_ref = ""
    entry.boots_iso = False
    # A snapshot or a revert that keeps failing must not hold the rebuild up.
    entry.revert_to_ms = 0
    if not entry.HasField("pool"):  # a pooled disk may be half rolled back, which its host must undo
        entry.reverted_at_ms = 0
    for snapshot in entry.snapshots:
        snapshot.deleted |= state is State.FAILED and not snapshot.taken
    entry.rebuilding, entry.rebuild_cancelled = True, False
    entry.rebuilds = _next_counter(entry.rebuilds, entry)
    entry.boots = _next_counter(entry.boots, entry)


def set_root_image(entry: messages.InstanceSpec, image: messages.InstanceImage) -> None:
    """Set the source of the root disk.

    `origin_name` names the image from which a backup's system was installed. If a backup lacks it, but descends from
    the same image as the instance's current disk, the current name is kept.
    """
    is_same_system = bool(image.origin_sha256) and image.origin_sha256 == backup_store.origin_of(entry.image)
    origin_name = image.origin_name or (backup_store.installed_image_name(entry.image) if is_same_system else "")
    entry.image.CopyFrom(image)
    entry.image.origin_name = origin_name


def revert(entry: messages.InstanceSpec, state: State, *, snapshot: str) -> None:
    """Revert the disks to a snapshot. A guest that runs is restarted, and any other stays off."""
    check_usable(entry, state)
    entries.check_unprotected(entry)
    snapshots.revert(entry, name=snapshot)
    entry.boots_iso = False
    if state is State.OFF:
        entry.state = messages.INSTANCE_STATE_STOPPED
    entry.boots = _next_counter(entry.boots, entry)


def rebuilt_at_ms(entry: messages.InstanceSpec) -> int:
    """Return when the last rebuild or recovery was requested, to the second. Without one, a time long ago."""
    # The counter is also a time: see `_next_counter`.
    return (_EPOCH_S + entry.rebuilds) * 1000


def could_not_rebuild(entry: messages.InstanceSpec, state: State, *, reason: str) -> bool:
    """Return whether a host has failed to make a new disk, and so still has the old one."""
    return state is State.FAILED and reason.startswith(_NO_NEW_DISK_REASONS) and not entry.HasField("rescue_image")


def cancel_rebuild(
    entry: messages.InstanceSpec,
    state: State,
    *,
    reason: str,
    before: messages.InstanceSpec | None,
    asked: messages.InstanceSpec | None = None,
) -> None:
    """Take back a rebuild that has failed, without asking the host. The guest boots from its old disk again.

    `before` and `asked` are the specs just before and just after the rebuild request, if they are known.
    """
    check_usable(entry, state)
    # `made`: the host has reported a disk, so there is an old one to return to.
    has_old_disk = entry.made and could_not_rebuild(entry, state, reason=reason)
    if not has_old_disk or before is None or before.rebuilds >= entry.rebuilds:  # the last: no rebuild since `before`
        raise conflict(
            Code.WRONG_STATE,
            f"instance {entry.name} is {state}, and only a rebuild whose new disk could not be made can be taken back",
        )
    rebuilds.undo(entry, before=before, asked=asked)


def restore_volumes(entry: messages.InstanceSpec, backed_up: Sequence[messages.InstanceVolume]) -> None:
    """Restore a backup's volumes together with the next root disk. They keep their ids, which the guest sees."""
    for saved in backed_up:
        volume = next((volume for volume in entry.volumes if volume.volume_id == saved.volume_id), None)
        if volume is None:
            volume = entry.volumes.add(volume_id=saved.volume_id)
        if saved.size_bytes > volume.size_bytes:
            standalone.check_not_standalone(entry, saved.volume_id)
        volume.deleted, volume.size_bytes = False, max(volume.size_bytes, saved.size_bytes)
        volume.image.CopyFrom(saved.image)
    if len(entry.volumes) > MAX_VOLUMES:
        raise conflict(
            Code.LIMIT_REACHED,
            f"instance {entry.name} can have {MAX_VOLUMES} volumes, and has {len(entry.volumes)} with the backup's",
            "give it fewer",
        )


def rescue(entry: messages.InstanceSpec, state: State, *, image: messages.InstanceImage) -> None:
    """Boot another image, with the instance's disks attached as further disks."""
    restart(entry, state)
    if image.authorization_ref:  # only backups and templates have one
        problem = f"instance {entry.name} cannot be rescued with {image.name}, which is a backup"
        raise conflict(Code.IMAGE_UNUSABLE, problem, "choose an ordinary image")
    if image.sha256 == backup_store.origin_of(entry.image):
        raise conflict(
            Code.IMAGE_UNUSABLE,
            f"instance {entry.name} was made from the same file as {image.name}, so the file systems have equal ids "
            "and its own disk might be booted",
            "rescue it with another image",
        )
    entry.rescue_image.CopyFrom(image)


def end_rescue(entry: messages.InstanceSpec, state: State) -> None:
    """Return to the instance's own system, which keeps its own password. A stopped guest stays stopped."""
    check_usable(entry, state)
    if entry.HasField("rescue_image"):
        entry.ClearField("rescue_image")
        entry.ClearField("rescue_ssh_keys")
        entry.password_ref = ""
        entry.boots = _next_counter(entry.boots, entry)


def apply(
    entry: messages.InstanceSpec,
    state: State,
    settings: Settings,
    *,
    volume_id: Callable[[], str],
    may_restart: bool = False,
    grows_live: bool = False,
) -> None:
    """Set sizes, firewall rules, limits and flags. `volume_id` generates the id of a new volume.

    With `grows_live`, the host is to grow the disks of a running guest without a restart, where the guest allows it.
    """
    if state in {State.DELETING, State.DELETED, State.IMPORTING}:
        check_usable(entry, state)  # raises; a lost instance's settings may still change
    before = entry.SerializeToString(deterministic=True)
    _resize(entry, state, settings, volume_id=volume_id, may_restart=may_restart, grows_live=grows_live)
    if settings.suspended is not None:  # an explicit choice replaces a suspension that came with the owner's
        entry.suspended_with_owner = entry.starts_at_resume = False
    if settings.freeze is not None:
        agent_use.set_freeze(entry, is_on=settings.freeze)
    if settings.licences is not None:
        licences.set_licences(entry, settings.licences)
    if settings.shop_billed is not None:
        entry.shop.billed = settings.shop_billed
    for name in ("included_snapshots", "included_backups", "traffic_reset_day", "extra_traffic_bytes"):
        count = getattr(settings, name)
        if count is not None and count != getattr(entry.shop, name):
            setattr(entry.shop, name, count)
    _set_firewall_rules(entry, settings)
    # The remaining limits and flags, such as `suspended`, are checked and set by the table in `vms.settings`.
    put(entry, {name: value for name in SETTINGS if (value := getattr(settings, name)) is not None})
    # Keep a guest stopped that has shut itself down. Otherwise the changed spec would show it as `starting` until its
    # host answers, and a start request would do nothing.
    if entry.suspended or (state is State.OFF and entry.SerializeToString(deterministic=True) != before):
        entry.state = messages.INSTANCE_STATE_STOPPED


def _set_firewall_rules(spec: messages.InstanceSpec, settings: Settings) -> None:
    """Write the requested inbound and outbound rules. Rules that the request does not mention stay."""
    firewalls.check_no_rules_beside_firewalls(spec, allow=settings.allow, names=settings.firewalls)
    if settings.firewalls is not None:
        spec.ClearField("firewalls")  # the caller attaches the new ones
    deny_out = rules.deny_out_texts(spec.network_policy) if settings.deny_out is None else settings.deny_out
    policy = messages.NetworkPolicy(
        ingress=spec.network_policy.ingress if settings.allow is None else rules.ingress(settings.allow),
        egress=rules.egress(deny_out, firewalls.allow_out(spec)),
    )
    spec.ClearField("network_policy")
    if policy.ByteSize():
        spec.network_policy.CopyFrom(policy)


def change_cards(
    entry: messages.InstanceSpec, state: State, *, may_restart: bool, change: str = "joins or leaves a private network"
) -> None:
    """Restart a running guest whose NICs or other devices change, or refuse if no restart is allowed."""
    check_usable(entry, state)
    if state is State.OFF:
        entry.state = messages.INSTANCE_STATE_STOPPED
    if entry.state == messages.INSTANCE_STATE_STOPPED:
        return
    if not may_restart:
        problem = f"instance {entry.name} is {state}, and {change} only with a boot"
        fix = "add --restart"
        raise conflict(Code.INSTANCE_RUNNING, problem, fix, customer_fix="allow a restart, or stop it first")
    restart(entry, state)


def reset_tpm_or_uefi_variables(entry: messages.InstanceSpec, *, tpm: bool, variables: bool) -> None:
    """Let the host replace a guest's TPM with an empty one, or its UEFI variables with the defaults."""
    if tpm:
        entries.check_unprotected(entry)
        if not entry.tpm:
            raise conflict(
                Code.WRONG_STATE, f"instance {entry.name} has no TPM to replace", "add --tpm", customer_fix="add one"
            )
        entry.new_tpm_at_ms = entry.changed_at_ms
    if variables:
        if entry.image.firmware != "uefi" and not entry.device_ids:
            raise conflict(Code.WRONG_STATE, f"instance {entry.name} boots by BIOS, which has no UEFI variables")
        entry.new_variables_at_ms = entry.changed_at_ms


def remove_tpm(entry: messages.InstanceSpec) -> None:
    """Let the host put the state of a removed TPM into the trash, because no backup or migration would keep it."""
    entries.check_unprotected(entry)
    entry.new_tpm_at_ms = entry.changed_at_ms


def rewire(entry: messages.InstanceSpec, state: State) -> None:
    """Prepare a spec for a change of its floating addresses, ports or media, which the caller then makes.

    This refuses an unusable instance, but not a lost one, and keeps a guest stopped that has shut itself down.
    """
    if state is not State.LOST:
        check_usable(entry, state)
    if state is State.OFF:
        entry.state = messages.INSTANCE_STATE_STOPPED


def _resize(
    spec: messages.InstanceSpec,
    state: State,
    settings: Settings,
    *,
    volume_id: Callable[[], str],
    may_restart: bool,
    grows_live: bool,
) -> None:
    """Set the vCPUs, the memory and the disks. Restart a running guest where the change needs it, or refuse."""
    vcpus = entries.checked_vcpus(_given_or(settings.vcpus, spec.vcpus))
    memory_bytes = entries.checked_memory(_given_or(settings.memory_bytes, spec.memory_bytes))
    disk_bytes = grown(spec.root_disk_bytes, _given_or(settings.disk_bytes, spec.root_disk_bytes), option="--disk")
    if disk_bytes != spec.root_disk_bytes:
        standalone.check_not_standalone(spec, spec.pool.boot_volume_id)
    volumes = _changed_volumes(spec, state, settings, volume_id=volume_id)
    sizes = (vcpus, memory_bytes, disk_bytes)
    if sizes == (spec.vcpus, spec.memory_bytes, spec.root_disk_bytes) and volumes is None:
        return
    # Freed capacity is sold again at once, so shrinking needs the host's confirmation that the guest is off.
    shrinks = vcpus < spec.vcpus or memory_bytes < spec.memory_bytes or bool(settings.remove_volumes)
    may_be_running = state not in {State.STOPPED, State.OFF}
    keeps_cpus_and_memory = (vcpus, memory_bytes) == (spec.vcpus, spec.memory_bytes)
    only_disks_grow = keeps_cpus_and_memory and not (settings.add_volumes or shrinks)
    if may_be_running and only_disks_grow and spec.state == messages.INSTANCE_STATE_RUNNING:
        grown_ids = [old.volume_id for old, new in zip(spec.volumes, volumes or (), strict=False) if old != new]
        if disk_bytes != spec.root_disk_bytes:
            grown_ids.append(disk_growth.ROOT)
        _restart_if_growth_needs_it(spec, state, grown_ids, may_restart=may_restart, grows_live=grows_live)
    elif may_be_running and (shrinks or spec.state != messages.INSTANCE_STATE_STOPPED):
        # A guest that grows while it is still stopping takes neither branch: it gets the new size at its next boot.
        _restart_for_resize(spec, state, may_restart=may_restart, removes_volumes=bool(settings.remove_volumes))
    spec.vcpus, spec.memory_bytes, spec.root_disk_bytes = sizes
    if volumes is not None:
        del spec.volumes[:]
        spec.volumes.extend(volumes)


def _restart_for_resize(spec: messages.InstanceSpec, state: State, *, may_restart: bool, removes_volumes: bool) -> None:
    """Restart a guest so that it gets its new size, or refuse that. Removing a volume always needs a stop."""
    check_usable(spec, state)
    can_restart = spec.state == messages.INSTANCE_STATE_RUNNING and not removes_volumes
    if not (may_restart and can_restart):
        raise conflict(
            Code.INSTANCE_RUNNING,
            f"instance {spec.name} is {state}, and its size changes only while it is stopped",
            f"first run `better-compute instances stop {spec.name} --wait 2m`"
            + (", or add --restart" if can_restart else ""),
            customer_fix="stop it first, or allow a restart" if can_restart else "stop it first",
        )
    restart(spec, state)
    spec.resizing = True  # keeps the former size's capacity reserved until the host has applied this spec


def _restart_if_growth_needs_it(
    spec: messages.InstanceSpec, state: State, volume_ids: Sequence[str], *, may_restart: bool, grows_live: bool
) -> None:
    """Restart a guest whose disks cannot grow while it runs, or refuse that."""
    check_usable(spec, state)
    if why := disk_growth.why_growth_needs_reboot(spec, volume_ids, host_can=grows_live):
        if not may_restart:
            raise disk_growth.restart_needed_error(spec, why)
        restart(spec, state)
        spec.resizing = True


def _changed_volumes(
    spec: messages.InstanceSpec, state: State, settings: Settings, *, volume_id: Callable[[], str]
) -> list[messages.InstanceVolume] | None:
    """Return the volumes after the change. None: they stay as they are."""
    # A removed volume stays in the spec until the host has applied a spec with the removal.
    removals_are_applied = state in {State.STOPPED, State.OFF}
    before = [volume for volume in spec.volumes if not (volume.deleted and removals_are_applied)]
    volumes = [messages.InstanceVolume.FromString(volume.SerializeToString()) for volume in before]
    by_id = {volume.volume_id: volume for volume in volumes if not volume.deleted}
    for requested_id in (*settings.grow_volumes, *settings.remove_volumes):
        if requested_id not in by_id:
            known = ", ".join(by_id) or "none"
            raise refuse(Reason.NOT_FOUND, f"instance {spec.name} has no volume {shown(requested_id)}: it has {known}")
        standalone.check_not_standalone(spec, requested_id)
    for requested_id, size_bytes in settings.grow_volumes.items():
        by_id[requested_id].size_bytes = grown(
            by_id[requested_id].size_bytes, size_bytes, option=f"volume {requested_id}"
        )
    for requested_id in settings.remove_volumes:
        entries.check_unprotected(spec)
        snapshot_names = (snapshot.name for snapshot in snapshots.kept(spec) if requested_id in snapshot.volume_ids)
        if snapshot_name := next(snapshot_names, ""):
            fix = f"first run `better-compute instances snapshot {spec.name} --remove {snapshot_name}`"
            problem = f"instance {spec.name} has snapshot {snapshot_name}, which would lose volume {requested_id}"
            raise conflict(Code.IN_USE, problem, fix, customer_fix="remove that snapshot first")
        by_id[requested_id].deleted = True
    sizes = entries.checked_volumes(settings.add_volumes)
    if len(volumes) + len(sizes) > MAX_VOLUMES:
        problem = f"instance {spec.name} can have {MAX_VOLUMES} volumes"
        raise conflict(Code.LIMIT_REACHED, problem, "grow one, or first remove one and wait until it is stopped again")
    volumes += [messages.InstanceVolume(volume_id=volume_id(), size_bytes=size_bytes) for size_bytes in sizes]
    return None if volumes == before else volumes


def grown(before_bytes: int, asked_bytes: int, *, option: str) -> int:
    """Return the new size of a disk, or refuse it."""
    size_bytes = entries.checked_disk(asked_bytes, option=option)
    if size_bytes < before_bytes:
        problem = (
            f"cannot shrink from {format_size(before_bytes)} to {format_size(size_bytes)}, because disks only grow"
        )
        fix = "give a larger size, or create a smaller one and copy the data"
        raise refuse(
            Reason.BAD_REQUEST,
            f"{option} {problem}",
            fix=fix,
            for_customer=f"a disk {problem}: {fix}",
        )
    return size_bytes


def is_start_of_rebuild(entry: messages.InstanceSpec, *, since_ms: int) -> bool:
    """Return whether the start at `since_ms` is due to the last rebuild, and not to a later request or a crash."""
    # A later start request raises `boots` above `rebuilds`. The 10 seconds allow for the delay between taking the
    # request's time and writing the state.
    return 0 < entry.boots <= entry.rebuilds and since_ms < rebuilt_at_ms(entry) + 10_000


def _next_counter(number: int, spec: messages.InstanceSpec) -> int:
    """Return the next `boots` or `rebuilds`. It is time-based, so that a restored database reuses no number."""
    return max(number + 1, spec.changed_at_ms // 1000 - _EPOCH_S)


def _given_or(value: int | None, otherwise: int) -> int:
    return otherwise if value is None else value


def check_usable(entry: messages.InstanceSpec, state: State) -> None:
    """Refuse an instance that is deleted, lost or being imported."""
    imports.check_finished(entry)
    if state in {State.DELETING, State.DELETED}:
        raise conflict(Code.WRONG_STATE, f"instance {entry.name} was deleted, which cannot be undone", "create another")
    if state is State.LOST:
        raise conflict(
            Code.WRONG_STATE,
            f"instance {entry.name} is lost, because its host lacks its disk",
            f"bring the disk back, or delete the instance; `better-compute instances repair {entry.name}` makes it "
            "again",
            customer_fix="delete it, or contact support to recover it",
        )
