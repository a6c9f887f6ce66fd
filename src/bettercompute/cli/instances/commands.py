"""`better-compute instances`: create, change and delete virtual machines."""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Annotated, Any

import typer

from bettercompute.cli import links, output, selector_hints
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.confirmation import Yes
from bettercompute.cli.instances import (
    address_changes,
    backups,
    labels,
    moves,
    open_ports,
    options,
    orders,
    passwords,
    snapshots,
    system_notes,
    transfers,
    views,
)
from bettercompute.cli.instances.activity import activity
from bettercompute.cli.instances.changes import SETTLED, change_each_and_wait, confirm_instances
from bettercompute.cli.instances.guest_files import read_password, read_ssh_keys, read_user_data
from bettercompute.cli.instances.importing.command import import_vms
from bettercompute.cli.instances.options import (
    Instance,
    Instances,
    Wait,
    drop_unset_fields,
    expand_names,
    split_comma_values,
)
from bettercompute.cli.instances.traffic import traffic
from bettercompute.cli.instances.usage import usage
from bettercompute.cli.options import Api, Json, Selector, Why, Wide
from bettercompute.protocol.limits import MAX_CD_DRIVES
from bettercompute.system import environment
from bettercompute.text.quantities import format_size
from bettercompute.vms.settings import LIMITS, SETTINGS

__all__ = ["app"]

app = typer.Typer(no_args_is_help=True, help="Virtual machines (VMs): create, migrate and back up.")

_RULES_HELP = "tcp/80, udp/6000-6100 or tcp/22@203.0.113.0/24; may be repeated"


@app.command()
def create(
    name: Annotated[
        list[str] | None,
        typer.Argument(help="Its hostname. Several names, or web-[1-3], create several. Default: from --title."),
    ] = None,
    image: Annotated[str | None, typer.Option(help="As `images list` shows it. A backup includes its volumes.")] = None,
    vcpus: options.Vcpus = None,
    memory: options.Memory = None,
    disk: options.Disk = None,
    volumes: options.Volumes = None,
    ssh_key: options.SshKeys = None,
    user_data: options.UserData = None,
    network: options.Network = None,
    allow: Annotated[
        list[str] | None, typer.Option(metavar="RULE", help=f"Inbound allow rules: {_RULES_HELP}.")
    ] = None,
    deny_out: options.DenyOut = None,
    ssh_host_only: options.SshHostOnly = False,
    bandwidth: options.Bandwidth = None,
    disk_iops: options.DiskIops = None,
    disk_rate: options.DiskRate = None,
    dedicated: options.Dedicated = False,
    huge_pages: options.HugePages = False,
    runtime: options.Runtime = None,
    node: options.Host = None,
    selector: Selector = None,
    owner: Annotated[str | None, typer.Option(help="The customer who owns it.")] = None,
    protected: options.Protected = False,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
    gpus: options.Gpus = None,
    gpu_model: options.GpuModel = None,
    cpu_limit: options.CpuLimit = None,
    connections: options.Connections = None,
    shutdown_timeout: options.ShutdownTimeout = None,
    booking: Annotated[
        str | None, typer.Option(metavar="ID", help="Run it on this booking's node and GPUs, for the booking's time.")
    ] = None,
    backup_plan: options.BackupPlan = None,
    plan: Annotated[str | None, typer.Option(help="Its size, limits and price, as `plans list` shows them.")] = None,
    hostname: Annotated[str | None, typer.Option(help="The guest's full host name, e.g. server.example.com.")] = None,
    password_file: options.PasswordFile = None,
    ssh_password: Annotated[bool, typer.Option("--ssh-password", help="Allow SSH login with that password.")] = False,
    reference: Annotated[str | None, typer.Option(help="The order's reference in your shop.")] = None,
    extra_addresses: Annotated[int | None, typer.Option(help="How many additional IPv4 addresses it gets.")] = None,
    over_quota: options.OverQuota = False,
    join: options.Join = None,
    publish: options.Publish = None,
    dhcp: options.Dhcp = None,
    addresses: options.Addresses = None,
    iso: options.Isos = None,
    os: options.Os = None,
    timezone: options.Timezone = None,
    secure_boot: options.SecureBoot = None,
    tpm: options.Tpm = None,
    devices: options.Devices = None,
    nested: options.Nested = None,
    saved_key: options.SavedKeys = None,
    title: labels.Title = None,
    label: labels.Labels = None,
    firewall: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="A named firewall in place of --allow; may be repeated.")
    ] = None,
    site: options.Site = None,
    backups: options.Backups = None,
    delete_protection: options.DeleteProtection = None,
    freeze: options.Freeze = None,
    new_tpm: Annotated[bool, typer.Option("--new-tpm", help="Give a clone an empty TPM, not the backup's.")] = False,
    pool: options.Pool = None,
    spread_group: options.SpreadGroup = None,
    licence: options.Licences = None,
    root_only: Annotated[bool, typer.Option("--root-only", help="Give a clone none of the backup's volumes.")] = False,
    boot_disk: options.BootDisk = None,
    extra_disk: options.ExtraDisk = None,
    boot_volume: Annotated[str | None, typer.Option(metavar="VOLUME", help="Boot from it. It outlives the VM.")] = None,
    attach: Annotated[
        list[str] | None, typer.Option(metavar="VOLUME", help="Attach it before the first boot; may be repeated.")
    ] = None,
    private_only: Annotated[
        bool, typer.Option("--private-only", help="With --join: no public IP address, and internet only by a router.")
    ] = False,
) -> None:
    """Create an instance on a host with free capacity, and start it.

    Give --image, or --iso to install a system on an empty disk.

    \b
    Examples:
      better-compute instances create web-1 --image debian-12 --ssh-key ~/.ssh/id_ed25519.pub --wait 2m
      better-compute instances create web-2 --image debian-12 --plan small --owner acme --reference order-1042
      better-compute instances create 'db-[1-3]' --image debian-12 --vcpus 4 --memory 8GiB --volume 100GiB
      better-compute instances create train-1 --image debian-12 --vcpus 16 --memory 128GiB --gpus 2 --gpu-model H100
      better-compute instances create train-2 --image debian-12 --vcpus 16 --memory 128GiB --booking 0199c2f4-5a1e
      better-compute instances create desk --iso win-2025 --iso virtio-win --memory 8GiB --disk 80GiB
    """
    if not (name or title):
        raise typer.BadParameter("give its NAME, such as web-1, or a --title")
    if not (image or iso or boot_volume):
        raise typer.BadParameter("give --image, or --iso for an installer: `better-compute images list` shows them")
    boot_attachment = [{"volume": boot_volume, "boot": True}] if boot_volume else []
    other_attachments = [{"volume": volume} for volume in split_comma_values(attach) or ()]
    request = drop_unset_fields(
        {
            "image": image,
            "vcpus": vcpus,
            "memory_bytes": memory,
            "disk_bytes": disk,
            "volumes": volumes or None,
            "boot_disk_bytes": boot_disk,
            "extra_disk_bytes": extra_disk,
            "attach": [*boot_attachment, *other_attachments] or None,
            "ssh_keys": read_ssh_keys(ssh_key),
            "ssh_key_names": saved_key or None,
            **labels.title_and_label_fields(title, label),
            "user_data": read_user_data(user_data),
            "network": network,
            "allow": split_comma_values(allow),
            "firewalls": split_comma_values(firewall),
            "deny_out": split_comma_values(deny_out),
            "ssh_host_only": ssh_host_only,
            "bandwidth_bits_per_second": bandwidth,
            "disk_iops": disk_iops,
            "disk_bytes_per_second": disk_rate,
            "cpu_percent": cpu_limit,
            "connections": connections,
            "shutdown_timeout_ms": shutdown_timeout,
            "dedicated": dedicated,
            "huge_pages": huge_pages,
            "pool": pool,
            "runtime": runtime,
            "node_id": node,
            "selector": selector,
            "owner": owner,
            "gpus": gpus,
            "gpu_model": gpu_model,
            "booking_id": booking,
            # To change a plan the API takes "" for `none`, but for a new instance it takes the word itself.
            "backup_plan": backup_plan and (options.none_as_empty(backup_plan) or "none"),
            "protected": protected,
            "plan": plan,
            "hostname": hostname,
            "password": read_password(password_file, option="--password-file"),
            "ssh_password": ssh_password or None,
            "reference": reference,
            "extra_addresses": extra_addresses,
            "join": split_comma_values(join),
            "publish": split_comma_values(publish),
            "dhcp": dhcp,
            "freeze": freeze,
            "new_tpm": new_tpm or None,
            "root_only": root_only or None,
            "addresses": split_comma_values(addresses),
            "site": site,
            "spread_group": spread_group,
            "private_only": private_only or None,
            "licences": options.parse_licences(licence),
            "backups": backups,
            "delete_protection": delete_protection,
            "over_quota": over_quota or None,
        }
    )
    request |= _guest_request_fields(
        iso, os=os, timezone=timezone, secure_boot=secure_boot, tpm=tpm, devices=devices, nested=nested
    )
    client = ApiClient.from_environment(api)
    created = change_each_and_wait(
        client,
        # With an empty name, the API derives one from the title.
        expand_names(name) if name else [""],
        lambda instance_name: selector_hints.post(client, "/v1/instances", request | {"name": instance_name}),
        # An instance of a booking stays stopped until the booking begins.
        wanted=["running", "stopped"] if booking else ["running"],
        wait_ms=wait,
        json=json,
        advise=partial(system_notes.print_instance_notes, client),
    )
    open_ports.warn_if_ssh_closed(created)
    if owner:
        transfers.warn_of_missing_account(client, owner, instance=created[0]["name"])
    if not json:
        output.note(_next_step(created[0], has_keys=bool(ssh_key or saved_key), has_password=bool(password_file)))


def _guest_request_fields(isos: list[str] | None, **others: str | bool | None) -> dict[str, Any]:
    """Return the fields that `create`, `rebuild` and `set` share: ISO files, and the guest's system and hardware."""
    names = split_comma_values(isos) or ()
    if len(names) > MAX_CD_DRIVES:
        raise typer.BadParameter(f"an instance has {MAX_CD_DRIVES} CD drives: give --iso at most twice")
    return drop_unset_fields({"isos": names or None, **others})


def _next_step(instance: dict[str, Any], *, has_keys: bool, has_password: bool) -> str:
    name = instance["name"]
    if instance.get("booking_id") and not instance["device_ids"]:
        return f"{name} starts with its GPUs when booking {instance['booking_id']} is active"
    when = "once it has booted" if instance["state"] == "running" else f"when `instances show {name}` says running"
    # `os` is set only for Windows.
    if instance.get("os") and not instance.get("from_iso"):
        login = "log in as Administrator" if has_password else f"log in after `instances password {name}`"
        return f"next, {when}: better-compute instances screen {name}, and {login}"
    if instance.get("from_iso"):
        return f"next, {when}: better-compute instances screen {name}"
    user = (instance.get("login") or {}).get("user")
    if user and (has_keys or instance.get("ssh_password")):
        return f"next, {when}: better-compute instances ssh {user}@{name}"
    if has_keys:
        return f"next, {when}: better-compute instances ssh USER@{name} (USER is the image's, such as debian or ubuntu)"
    if has_password:
        return f"next, {when}: better-compute instances console {name}, and log in as root"
    return (
        f"next, {when}: better-compute instances console {name} (it has no --ssh-key; `instances password {name}` sets "
        "a password for root)"
    )


@app.command("list")
def list_instances(
    owner: Annotated[str | None, typer.Option(help="Only this customer's.")] = None,
    node: Annotated[str | None, typer.Option(help="Only those on this host.")] = None,
    state: Annotated[str | None, typer.Option(help="Only those in this state, e.g. running or failed.")] = None,
    everything: Annotated[bool, typer.Option("--past", "--all", help="Include deleted instances.")] = False,
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
    reference: Annotated[str | None, typer.Option(help="Only those with this order reference.")] = None,
    label: Annotated[
        list[str] | None, typer.Option(metavar="KEY[=VALUE]", help="Only those with this label; may be repeated.")
    ] = None,
    search: Annotated[
        str | None, typer.Option(metavar="TEXT", help="A part of a name, title or customer, or an IP address.")
    ] = None,
) -> None:
    """List instances.

    \b
    Examples:
      better-compute instances list --owner acme --state failed
      better-compute instances list --label env=prod --search shop
    """
    client = ApiClient.from_environment(api)
    filters = drop_unset_fields(
        {"owner": owner, "node_id": node, "state": state, "reference": reference, "label": label, "search": search}
    )
    found = client.pages("/v1/instances", all=everything or None, **filters)
    if json:
        output.print_json_lines(found)
    elif any(filters.values()):
        views.print_list(found, wide=wide, empty="no instance matches")
    else:
        views.print_list(found, wide=wide, empty="no instances: `better-compute instances create` makes one")


@app.command()
def show(instance: Instances, api: Api = None, json: Json = False) -> None:
    """Show an instance in full. A deleted one is found by its id, which `instances list --past` shows."""
    client = ApiClient.from_environment(api)
    for position, name in enumerate(expand_names(instance)):
        found = client.get(path_of("instances", name))
        if json:
            output.print_json(found)
            continue
        if position:
            output.console.print("")
        path = path_of("instances", found["instance_id"], "workflows")
        views.print_details(found, client.get(path)["items"] if found.get("workflow") else ())


@app.command()
def start(
    instance: Instances,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
    boot_iso: options.BootIso = None,
    over_quota: options.OverQuota = False,
) -> None:
    """Start instances that are stopped or have turned themselves off.

    \b
    Example:
      better-compute instances start web-1 web-2 --wait 1m
    """
    client = ApiClient.from_environment(api)
    request = drop_unset_fields({"boot_iso": boot_iso, "over_quota": over_quota or None})
    _post_action_and_wait(client, expand_names(instance), "start", request, wanted=["running"], wait_ms=wait, json=json)


@app.command()
def stop(
    instance: Instances, wait: Wait = None, api: Api = None, json: Json = False, force: options.Force = False
) -> None:
    """Shut instances down. They keep their disks, IP addresses and reserved capacity.

    A guest that has not shut down after its --shutdown-timeout, by default 60 s, is powered off.

    \b
    Examples:
      better-compute instances stop 'web-[1-3]' --wait 2m
      better-compute instances stop web-1 --force
    """
    client, request = ApiClient.from_environment(api), drop_unset_fields({"force": force or None})
    _post_action_and_wait(client, expand_names(instance), "stop", request, wanted=["stopped"], wait_ms=wait, json=json)


@app.command()
def restart(
    instance: Instances,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
    force: options.Force = False,
    boot_iso: options.BootIso = None,
    over_quota: options.OverQuota = False,
) -> None:
    """Shut instances down and start them again.

    \b
    Examples:
      better-compute instances restart web-1 --wait 2m
      better-compute instances restart web-1 --boot-iso rescue-cd
    """
    client = ApiClient.from_environment(api)
    request = drop_unset_fields({"force": force or None, "boot_iso": boot_iso, "over_quota": over_quota or None})
    _post_action_and_wait(
        client, expand_names(instance), "restart", request, wanted=["running"], wait_ms=wait, json=json
    )


@app.command()
def rebuild(
    instance: Instances,
    image: Annotated[str | None, typer.Option(help="An image or a backup. Default: its current image.")] = None,
    ssh_key: options.SshKeys = None,
    user_data: options.UserData = None,
    yes: Yes = False,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
    volumes: Annotated[bool, typer.Option("--volumes", help="Restore the volumes of the backup too.")] = False,
    cancel: Annotated[bool, typer.Option("--cancel", help="Cancel the rebuild, and keep the old disk.")] = False,
    erase_first: Annotated[
        bool, typer.Option("--erase-first", help="On a full host: read the whole backup, then erase the old disks.")
    ] = False,
    iso: options.Isos = None,
    os: options.Os = None,
    timezone: options.Timezone = None,
    secure_boot: options.SecureBoot = None,
    tpm: options.Tpm = None,
    devices: options.Devices = None,
    nested: options.Nested = None,
    saved_key: options.SavedKeys = None,
    hostname: Annotated[str | None, typer.Option(help="Another full host name, e.g. server.example.com.")] = None,
    password_file: options.PasswordFile = None,
    ssh_password: Annotated[
        bool, typer.Option("--ssh-password", help="Allow SSH login with that password, in place of the old SSH keys.")
    ] = False,
) -> None:
    """Reinstall an instance from an image or an ISO file, or restore a backup (alias: reinstall).

    This replaces its root disk. IP addresses are kept, and so are volumes unless you give --volumes. SSH keys and user
    data are kept unless you give new ones. Snapshots are deleted once the new disk exists.

    \b
    Examples:
      better-compute instances rebuild web-1 --image debian-13 --wait 5m
      better-compute instances rebuild web-1 --image before-upgrade --volumes --wait 1h
      better-compute instances rebuild web-1 --iso freebsd-14
    """
    request = drop_unset_fields(
        {"image": image, "ssh_keys": read_ssh_keys(ssh_key), "user_data": read_user_data(user_data)}
    )
    # An older control plane refuses the following fields, so each is sent only if its option is given.
    request |= drop_unset_fields({"volumes": volumes or None, "erase_first": erase_first or None})
    request |= drop_unset_fields({"ssh_key_names": saved_key or None, "hostname": hostname})
    request |= drop_unset_fields({"password": read_password(password_file, option="--password-file")})
    if ssh_password:
        # The empty list removes the old SSH keys. Keys that are already in `request` override it.
        request = {"ssh_keys": [], "ssh_password": True} | request
    request |= _guest_request_fields(
        iso, os=os, timezone=timezone, secure_boot=secure_boot, tpm=tpm, devices=devices, nested=nested
    )
    client = ApiClient.from_environment(api)
    if cancel:
        if request:
            raise typer.BadParameter("--cancel returns to the old disk: leave the other options out")
        _cancel_rebuilds(client, expand_names(instance), wait_ms=wait, json=json)
        return
    if image or iso:
        system_notes.print_rebuild_licences(
            client, expand_names(instance)[0], image=image, isos=request.get("isos", ())
        )
    and_volumes = " and the volumes that the backup has" if volumes else ", but not the volumes,"
    names = confirm_instances(
        client, expand_names(instance), f"This erases the snapshots and the disk{and_volumes} of", yes=yes
    )
    change_each_and_wait(
        client,
        names,
        lambda name: client.post(path_of("instances", name, "rebuild"), request),
        wanted=SETTLED,
        wait_ms=wait,
        json=json,
        after_failure="if no new disk was made, `better-compute instances rebuild {} --cancel` returns to the old one",
        advise=system_notes.warn_of_small_windows,
    )


def _cancel_rebuilds(client: ApiClient, names: Sequence[str], *, wait_ms: int | None, json: bool) -> None:
    """Cancel the rebuilds, and report the instances whose new disk already exists."""
    # An instance's `rebuilds` counter includes a rebuild that is under way. A successful cancel lowers the counter, so
    # an unchanged one means that the cancel has not taken effect.
    rebuilds_before: dict[str, int] = {}

    def send(name: str) -> dict[str, Any]:
        answer: dict[str, Any] = client.post(path_of("instances", name, "rebuild", "cancel"), {})
        if answer.get("rebuilding"):
            rebuilds_before[answer["instance_id"]] = answer["rebuilds"]
        return answer

    outcomes = change_each_and_wait(client, names, send, wanted=SETTLED, wait_ms=wait_ms, json=json)
    not_cancelled = [vm["name"] for vm in outcomes if rebuilds_before.get(vm["instance_id"]) == vm["rebuilds"]]
    if not_cancelled and wait_ms is None:
        output.note("the cancel is requested, and comes too late if the new disk exists: --wait gives the outcome")
    elif not_cancelled:
        output.print_error(f"the new disk of {', '.join(not_cancelled)} was made before the rebuild could be cancelled")
        raise typer.Exit(output.EXIT_FAILED)


@app.command("set")
def set_instance(
    instance: Instances,
    vcpus: Annotated[int | None, typer.Option(min=1, metavar="N", help="The number of vCPUs.")] = None,
    memory: Annotated[int | None, typer.Option(parser=options.size, metavar="SIZE", help="Memory.")] = None,
    disk: Annotated[
        int | None, typer.Option(parser=options.size, metavar="SIZE", help="Grow the disk to this.")
    ] = None,
    volumes: options.Volumes = None,
    grow_volume: Annotated[list[str] | None, typer.Option(metavar="ID=SIZE", help="Grow a volume to this.")] = None,
    remove_volume: Annotated[list[str] | None, typer.Option(metavar="ID", help="Delete a volume.")] = None,
    allow: Annotated[
        list[str] | None,
        typer.Option(metavar="RULE", help=f"Replace the inbound rules: {_RULES_HELP}. `default` removes the rules."),
    ] = None,
    deny_out: Annotated[
        list[str] | None,
        typer.Option(metavar="RULE", help="Replace the rules that block outgoing traffic. `default` blocks none."),
    ] = None,
    ssh_host_only: Annotated[bool | None, typer.Option(help="Allow SSH only through `instances ssh`.")] = None,
    bandwidth: options.Bandwidth = None,
    disk_iops: options.DiskIops = None,
    disk_rate: options.DiskRate = None,
    protected: Annotated[bool | None, typer.Option(help="Protect it from delete and rebuild.")] = None,
    suspended: Annotated[bool | None, typer.Option(help="Stop it, and make it read-only for its customer.")] = None,
    yes: Yes = False,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
    cpu_limit: options.CpuLimit = None,
    connections: options.Connections = None,
    shutdown_timeout: options.ShutdownTimeout = None,
    why: Why = None,
    backup_plan: options.BackupPlan = None,
    plan: Annotated[str | None, typer.Option(help="Another plan, with its size and limits, or `none`.")] = None,
    restart: Annotated[bool, typer.Option("--restart", help="Restart a running VM for new sizes or devices.")] = False,
    start: Annotated[bool, typer.Option("--start", help="Start it afterwards, e.g. after a suspension.")] = False,
    over_quota: options.OverQuota = False,
    join: options.Join = None,
    leave: Annotated[list[str] | None, typer.Option(metavar="NETWORK", help="Leave a private network.")] = None,
    publish: options.Publish = None,
    unpublish: Annotated[
        list[str] | None, typer.Option(metavar="tcp/PORT", help="Stop forwarding a public port to this port.")
    ] = None,
    dhcp: options.Dhcp = None,
    from_plan: Annotated[
        list[str] | None,
        typer.Option(metavar="OPTION", help="Reset a setting to the plan's value, e.g. bandwidth, deny-out or `all`."),
    ] = None,
    iso: options.Isos = None,
    os: options.Os = None,
    timezone: options.Timezone = None,
    secure_boot: options.SecureBoot = None,
    tpm: options.Tpm = None,
    devices: options.Devices = None,
    nested: options.Nested = None,
    eject: Annotated[bool, typer.Option("--eject", help="Empty its CD drives.")] = False,
    new_tpm: Annotated[
        bool, typer.Option("--new-tpm", help="Replace its TPM with an empty one. Its keys are lost.")
    ] = False,
    new_variables: Annotated[bool, typer.Option("--new-variables", help="Reset its UEFI variables.")] = False,
    firewall: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="Replace its named firewalls or its own rules; may be repeated. With `none`, it keeps their rules.",
        ),
    ] = None,
    site: Annotated[str | None, typer.Option(help="The site in which later migrations keep it, or `none`.")] = None,
    backups: options.Backups = None,
    delete_protection: options.DeleteProtection = None,
    freeze: options.Freeze = None,
    delete_backups: Annotated[
        bool,
        typer.Option("--delete-backups", help="Delete the backups of a backup plan that it leaves. A customer must."),
    ] = False,
    add_firewall: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="Attach a named firewall, and keep its others.")
    ] = None,
    remove_firewall: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="Detach a named firewall. The last one leaves it closed.")
    ] = None,
    spread_group: Annotated[
        str | None, typer.Option(metavar="NAME", help="The spread group that it joins, or `none`.")
    ] = None,
    licence: options.Licences = None,
    keep_disk: Annotated[
        bool, typer.Option("--keep-disk", help="With --plan, keep the disk's size, so that a downgrade stays possible.")
    ] = False,
    shop_billed: Annotated[
        bool | None,
        typer.Option("--shop-billed/--no-shop-billed", help="Keep its customer from changing what it costs."),
    ] = None,
    included_snapshots: Annotated[int | None, typer.Option(help="How many of its snapshots need no quota.")] = None,
    included_backups: Annotated[int | None, typer.Option(help="How many of its manual backups need no quota.")] = None,
    traffic_reset_day: Annotated[
        int | None,
        typer.Option(metavar="DAY", help="Count its traffic by its own month from this day. 0: in the pool."),
    ] = None,
    extra_traffic: Annotated[
        int | None, typer.Option(parser=options.size, metavar="SIZE", help="Monthly traffic besides its plan's.")
    ] = None,
    ordered_image: Annotated[str | None, typer.Option(help="The image whose licences its shop bills.")] = None,
) -> None:
    """Resize an instance, or change its plan, volumes, ISO files, firewall rules, limits or backup plan.

    A disk grows while the VM runs. For other sizes, stop it first or give --restart. If its host lacks capacity, the VM
    keeps running unchanged. Limits, --deny-out and --backup-plan that you set override any later plan, until you reset
    them with --from-plan.

    \b
    Examples:
      better-compute instances set web-1 --vcpus 4 --memory 8GiB --disk 40GiB
      better-compute instances set web-1 --plan large --restart --wait 3m
      better-compute instances set web-1 --allow tcp/80,tcp/443 --bandwidth 100Mbit --cpu-limit 150%
      better-compute instances set web-1 --no-protected
      better-compute instances set desk --iso virtio-win
    """
    _refuse_eject_with_iso(iso, eject=eject)
    request = drop_unset_fields(
        {
            "vcpus": vcpus,
            "memory_bytes": memory,
            "disk_bytes": disk,
            "add_volumes": volumes or None,
            "grow_volumes": dict(map(options.volume_size, grow_volume)) if grow_volume else None,
            "remove_volumes": split_comma_values(remove_volume),
            "allow": _replacement(allow, "default"),
            "firewalls": _replacement(firewall, "none"),
            "add_firewalls": split_comma_values(add_firewall),
            "remove_firewalls": split_comma_values(remove_firewall),
            "deny_out": _replacement(deny_out, "default", "none"),
            "ssh_host_only": ssh_host_only,
            "bandwidth_bits_per_second": bandwidth,
            "disk_iops": disk_iops,
            "disk_bytes_per_second": disk_rate,
            "cpu_percent": cpu_limit,
            "connections": connections,
            "shutdown_timeout_ms": shutdown_timeout,
            "protected": protected,
            "suspended": suspended,
            "backup_plan": options.none_as_empty(backup_plan),
            "plan": options.none_as_empty(plan),
            "join": split_comma_values(join),
            "leave": split_comma_values(leave),
            "publish": split_comma_values(publish),
            "unpublish": split_comma_values(unpublish),
            "from_plan": _plan_settings(split_comma_values(from_plan) or []) if from_plan else None,
            "dhcp": dhcp,
            "freeze": freeze,
            "isos": [] if eject else None,
            "spread_group": "" if spread_group == "none" else spread_group,
            "licences": options.parse_licences(licence),
            "ordered_site": options.none_as_empty(site),
            "backups": backups,
            "delete_backups": delete_backups or None,
            "keep_disk": keep_disk or None,
            "shop_billed": shop_billed,
            "included_snapshots": included_snapshots,
            "included_backups": included_backups,
            "traffic_reset_day": traffic_reset_day,
            "extra_traffic_bytes": extra_traffic,
            "ordered_image": ordered_image,
            "delete_protection": delete_protection,
            "new_tpm": new_tpm or None,
            "new_variables": new_variables or None,
        }
    )
    request |= _guest_request_fields(
        iso, os=os, timezone=timezone, secure_boot=secure_boot, tpm=tpm, devices=devices, nested=nested
    )
    if not request:
        raise typer.BadParameter("nothing to change: give an option, such as --memory 4GiB; --help lists them")
    request |= drop_unset_fields({"restart": restart or None, "start": start or None, "over_quota": over_quota or None})
    client, names = ApiClient.from_environment(api), expand_names(instance)
    names = _confirm_data_loss(
        client, names, removed_volumes=remove_volume, erases_tpm=new_tpm or tpm is False, yes=yes
    )
    send = partial(_send_change, client, request=request, why=why)
    advise = partial(system_notes.print_instance_notes, client) if iso or os or licence else None
    outcomes = change_each_and_wait(client, names, send, wanted=SETTLED, wait_ms=wait, json=json, advise=advise)
    # The note below says that no guest is restarted, which would mislead with options that start or stop the guest.
    may_start_or_stop = restart or start or suspended is not None
    if wait is None and not json and not may_start_or_stop:
        _note_if_unconfirmed(outcomes)


def _refuse_eject_with_iso(iso: list[str] | None, *, eject: bool) -> None:
    if eject and iso:
        raise typer.BadParameter("--iso replaces the media of both drives: leave --eject out")


def _replacement(values: list[str] | None, *words_for_empty: str) -> list[str] | None:
    """Return the new list of an option that replaces a list. None: the option was not given."""
    return [] if any(values == [word] for word in words_for_empty) else split_comma_values(values)


def _confirm_data_loss(
    client: ApiClient, names: list[str], *, removed_volumes: list[str] | None, erases_tpm: bool, yes: bool
) -> list[str]:
    """Ask before volumes or TPM keys are deleted, and return the instances to change."""
    if removed_volumes:
        names = confirm_instances(client, names, f"This deletes volume {', '.join(removed_volumes)} of", yes=yes)
    if erases_tpm:
        names = confirm_instances(client, names, "This erases the keys in the TPM, such as BitLocker's, of", yes=yes)
    return names


def _send_change(client: ApiClient, name: str, *, request: dict[str, Any], why: str | None) -> Any:
    """Send the request of `instances set` for one instance, and return the changed instance."""
    # A change of only the ISO files uses the `media` route, which is also open to customers without self-service.
    if request.keys() <= {"isos", "restart"} and not why:
        return client.post(path_of("instances", name, "media"), request)
    port_changes = open_ports.preview_port_changes(client, name, request)
    changed = client.patch(path_of("instances", name), request, **drop_unset_fields({"why": why}))
    open_ports.warn_of_risky_changes(port_changes)
    _note_effects(changed, request)
    return changed


def _note_effects(changed: dict[str, Any], request: dict[str, Any]) -> None:
    """Print the new size, volumes and backup plan, and the steps that remain to be done in the guest."""
    if request.keys() & {"plan", "vcpus", "memory_bytes", "disk_bytes"}:
        vcpus = output.pluralize(changed["vcpus"], "vCPU")
        memory, disk = format_size(changed["memory_bytes"]), format_size(changed["disk_bytes"])
        output.note(f"{changed['name']} has {vcpus}, {memory} of memory and {disk} of disk")
    if request.keys() & {"add_volumes", "grow_volumes", "remove_volumes"}:
        listed = ", ".join(
            f"{volume['volume_id']} ({format_size(volume['size_bytes'])})" for volume in changed["volumes"]
        )
        output.note(f"{changed['name']} has the volumes: {listed or 'none'}")
    grows_disk = request.get("disk_bytes") or "grow_volumes" in request
    awaits_host = not changed.get("confirmed", True)
    if grows_disk and changed["state"] == "running" and awaits_host:
        advice = "once its disk has grown, extend the partition and the file system in the guest"
        output.note(f"{changed['name']} keeps running: {advice}")
    if "join" in request:
        for nic in changed["private_networks"]:
            output.note(
                f"{changed['name']} is in {nic['name']}: in the guest, give the NIC {nic['mac_address']} the "
                f"address {nic['address']}, unless it has it"
            )
    if request.keys() & {"backup_plan", "backups", "plan"}:
        output.note(f"{changed['name']} has the backup plan: {views.describe_backup_plan(changed) or 'none'}")


def _note_if_unconfirmed(outcomes: Sequence[Mapping[str, Any]]) -> None:
    if any(not outcome.get("confirmed", True) for outcome in outcomes):
        output.note("this change restarts no guest; --wait waits until the host has confirmed it")


def _plan_settings(option_names: list[str]) -> list[str]:
    """Return the API's names for the options that --from-plan names."""
    field_by_option = {SETTINGS[name].option.removeprefix("--"): name for name in LIMITS}
    field_by_option |= {"deny-out": "deny_out", "backup-plan": "backup_plan"}
    if "all" in option_names:
        return list(field_by_option.values())
    if not option_names or not set(option_names) <= field_by_option.keys():
        raise typer.BadParameter(f"--from-plan takes `all`, or any of {', '.join(field_by_option)}")
    return [field_by_option[option] for option in option_names]


@app.command()
def delete(
    instance: Instances, yes: Yes = False, wait: Wait = None, api: Api = None, json: Json = False, why: Why = None
) -> None:
    """Delete instances with their disks and volumes.

    Their capacity and IP addresses are released once their host has confirmed the deletion.

    \b
    Example:
      better-compute instances delete web-1 --wait 1m
    """
    client = ApiClient.from_environment(api)
    names = confirm_instances(client, expand_names(instance), "This deletes, with all disks and volumes,", yes=yes)
    change_each_and_wait(
        client,
        names,
        lambda name: client.delete(path_of("instances", name), **drop_unset_fields({"why": why})),
        wanted=["deleted"],
        wait_ms=wait,
        json=json,
    )


app.command()(passwords.password)


@app.command()
def rescue(
    instance: Instance,
    image: Annotated[str | None, typer.Option(help="The image to boot; not the instance's own.")] = None,
    off: Annotated[bool, typer.Option("--cancel", "--off", help="Boot from the instance's own disk again.")] = False,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
    ssh_key: options.SshKeys = None,
    saved_key: options.SavedKeys = None,
) -> None:
    """Boot a rescue system from another image, with the instance's disks attached.

    The rescue system has a new password for root, which is printed once. It has the SSH keys that you give, or else
    the instance's.

    \b
    Examples:
      better-compute instances rescue web-1 --image ubuntu-24.04 --wait 5m
      better-compute instances rescue web-1 --cancel
    """
    if off == (image is not None):
        raise typer.BadParameter("give either --image IMAGE to begin a rescue, or --cancel to end it")
    client = ApiClient.from_environment(api)
    if off:
        _post_action_and_wait(client, [instance], "rescue", {"off": True}, wanted=SETTLED, wait_ms=wait, json=json)
    else:
        request = drop_unset_fields(
            {"image": image, "ssh_keys": read_ssh_keys(ssh_key), "ssh_key_names": saved_key or None}
        )
        passwords.request_and_print_password(client, instance, "rescue", request, wait_ms=wait, json=json)


@app.command()
def screen(
    instance: Annotated[str, typer.Argument(help="Its name or id.")], api: Api = None, json: Json = False
) -> None:
    """Open the screen of an instance in the browser, and print its address."""
    client = ApiClient.from_environment(api)
    instance_id = client.get(path_of("instances", instance))["instance_id"]
    url = f"{links.staff_base_url(client)}/console/screen?instance={instance_id}"
    if json:
        output.print_json({"url": url})
        return
    output.console.print(url, markup=False)
    # Without a desktop, Python would start a text-mode browser in this terminal.
    if output.on_terminal() and (sys.platform != "linux" or environment().keys() & {"DISPLAY", "WAYLAND_DISPLAY"}):
        typer.launch(url)


app.command("import")(import_vms)
app.command("label")(labels.label_instances)
app.command()(activity)
app.command()(usage)
app.command()(traffic)
app.command()(backups.backup)
app.command()(snapshots.snapshot)
app.command()(snapshots.revert)
app.command()(moves.move)
app.command()(moves.repair)
app.command()(transfers.transfer)
app.command()(orders.pending)
app.command("change-address")(address_changes.change_address)


def _post_action_and_wait(
    client: ApiClient,
    names: list[str],
    action: str,
    request: dict[str, Any],
    *,
    wanted: Collection[str],
    wait_ms: int | None,
    json: bool,
) -> None:
    """Post `action`, such as `start`, for each instance, wait for a `wanted` state, and print the results."""

    def send(name: str) -> Any:
        return client.post(path_of("instances", name, action), request)

    advise = partial(system_notes.print_instance_notes, client) if "boot_iso" in request else None
    change_each_and_wait(client, names, send, wanted=wanted, wait_ms=wait_ms, json=json, advise=advise)
