"""The options of `better-compute instances import`."""

from __future__ import annotations

from typing import Annotated, Any, Final

import typer

from bettercompute.cli.client import ApiClient
from bettercompute.cli.confirmation import Yes
from bettercompute.cli.durations import parse_duration_ms
from bettercompute.cli.instances import labels, options
from bettercompute.cli.instances.options import split_comma_values
from bettercompute.cli.options import Api, Json, Selector, Why

__all__: list[str] = []

_DEFAULT_WAIT_MS: Final = 600_000
_FEATURES: Final = "addresses, disk-sharing, firewall, nics, vlan, passthrough, secure-boot, tpm or qemu-args"


def _option(metavar: str, help_text: str, **typer_arguments: Any) -> Any:
    return typer.Option(metavar=metavar, help=help_text, **typer_arguments)


def import_vms(
    source: Annotated[
        str | None, typer.Argument(help="proxmox:VMID, libvirt:NAME, or the folder that `vma extract` has written.")
    ] = None,
    list_file: Annotated[
        str | None,
        typer.Option("--list", metavar="FILE", help="Instead of SOURCE: CSV with the columns source and any options."),
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Name all that would be lost or refused, and change nothing.")
    ] = False,
    finish: Annotated[
        bool, typer.Option("--finish", help="Shut the source down, copy the rest, and wait until the guest answers.")
    ] = False,
    back: Annotated[
        bool, typer.Option("--back", help="Delete the instance and start the source. Of a list: the VMs that are down.")
    ] = False,
    no_check: Annotated[
        bool, typer.Option("--no-check", help="Do not wait for the guest to answer at its IP addresses.")
    ] = False,
    keep_stopped: Annotated[
        bool | None, typer.Option(help="Let a VM that is off arrive stopped. Default: if Proxmox has `onboot: 0`.")
    ] = None,
    again: Annotated[
        bool,
        typer.Option(
            "--again",
            help="Import a VM that was switched over before, and whose instance is deleted. "
            "Or continue its import from another host, VMID or archive.",
        ),
    ] = False,
    name: Annotated[str | None, typer.Option(help="The instance's name. Default: the source's.")] = None,
    owner: Annotated[str | None, typer.Option(help="The customer who owns it.")] = None,
    plan: Annotated[str | None, typer.Option(help="Its size, limits and price. Default: the source's size.")] = None,
    address: Annotated[
        list[str] | None, _option("ADDRESS", "An IP address that it keeps; may be repeated. Default: as configured.")
    ] = None,
    network: options.Network = None,
    node: options.Host = None,
    vcpus: Annotated[int | None, _option("N", "The number of vCPUs. Default: the source's.", min=1)] = None,
    memory: Annotated[int | None, _option("SIZE", "Memory. Default: the source's.", parser=options.size)] = None,
    disk: Annotated[int | None, _option("SIZE", "Grow the boot disk to this.", parser=options.size)] = None,
    allow: Annotated[list[str] | None, _option("RULE", "Inbound allow rules, as for `create`.")] = None,
    firewall: Annotated[list[str] | None, _option("NAME", "A named firewall in place of --allow.")] = None,
    join: Annotated[
        list[str] | None,
        _option("[NIC=]NETWORK[=ADDRESS]", "A private network; net1=backend keeps that NIC. May be repeated."),
    ] = None,
    dhcp: Annotated[
        bool | None, typer.Option(help="Offer its IP address by DHCP. Default: unless it is known to be static.")
    ] = None,
    backup_plan: options.BackupPlan = None,
    reference: Annotated[str | None, typer.Option(help="The order's reference in your shop.")] = None,
    over_quota: options.OverQuota = False,
    nic_name: Annotated[str | None, _option("NAME", "Put the NIC where Linux gives it this name: ens192.")] = None,
    public_nic: Annotated[
        str | None, _option("NIC", "The public NIC, such as net1. Default: the one with --address, or the first.")
    ] = None,
    boot_disk: Annotated[str | None, _option("DISK", "The disk that boots. Default: the source's first.")] = None,
    skip_disk: Annotated[list[str] | None, _option("DISK", "Leave out a disk, such as scsi1 or vdb.")] = None,
    backing_file: Annotated[
        list[str] | None, _option("FILE", "A backing file that a disk may name; may be repeated.")
    ] = None,
    drop: Annotated[list[str] | None, _option("FEATURE", f"Import it without {_FEATURES}.")] = None,
    new_tpm: Annotated[
        bool, typer.Option("--new-tpm", help="Give it an empty TPM in the place of its own. Suspend BitLocker first.")
    ] = False,
    timezone: Annotated[
        str | None, _option("ZONE", "Of its hardware clock. Default: the source's, or for local time this host's.")
    ] = None,
    seed: Annotated[str | None, _option("FILE", "Its cloud-init drive, as ISO, qcow2 or a folder.")] = None,
    no_seed: Annotated[bool, typer.Option("--no-seed", help="Import it without its cloud-init drive.")] = False,
    timeout: Annotated[
        int | None,
        _option("DURATION", "How long the source may take to shut down. Default: 5m.", parser=parse_duration_ms),
    ] = None,
    wait: Annotated[
        int | None,
        _option(
            "DURATION",
            "How long to wait for the start, and then for an answer. Default: 10m.",
            parser=parse_duration_ms,
        ),
    ] = None,
    why: Why = None,
    yes: Yes = False,
    api: Api = None,
    json: Json = False,
    licence: options.Licences = None,
    pool: options.Pool = None,
    site: options.Site = None,
    spread_group: options.SpreadGroup = None,
    selector: Selector = None,
    runtime: options.Runtime = None,
    nested: options.Nested = None,
    dedicated: options.Dedicated = False,
    huge_pages: options.HugePages = False,
    gpus: options.Gpus = None,
    gpu_model: options.GpuModel = None,
    deny_out: options.DenyOut = None,
    publish: options.Publish = None,
    ssh_host_only: options.SshHostOnly = False,
    bandwidth: options.Bandwidth = None,
    connections: options.Connections = None,
    disk_iops: options.DiskIops = None,
    disk_rate: options.DiskRate = None,
    cpu_limit: options.CpuLimit = None,
    shutdown_timeout: options.ShutdownTimeout = None,
    protected: options.Protected = False,
    delete_protection: options.DeleteProtection = None,
    backups: options.Backups = None,
    freeze: options.Freeze = None,
    os: Annotated[str | None, _option("windows|other", "The profile of its devices. Default: the source's.")] = None,
    title: labels.Title = None,
    label: labels.Labels = None,
    upstream_mac: Annotated[
        bool | None,
        typer.Option(help="The upstream has bound its IPv4 addresses to its MAC address: go on using that."),
    ] = None,
    firmware: Annotated[
        str | None, _option("bios|uefi", "How a libvirt domain boots whose loader the import does not recognize.")
    ] = None,
) -> None:
    """Import VMs from Proxmox, libvirt or a vzdump archive. Run it as root on their host.

    Without --finish it copies the disks while the guest runs, and can be repeated. The guest keeps its IP addresses,
    its MAC address and its devices. The source's disks are only read, and it remains as the way back.

    \b
    Examples:
      better-compute instances import proxmox:101 --owner acme --plan small --dry-run
      better-compute instances import libvirt:web --address 203.0.113.11 --finish
      better-compute instances import --list vms.csv --drop firewall
    """
    # These modules are slow to import, and the other `instances` commands do not need them.
    from bettercompute.cli.instances.importing import batch
    from bettercompute.cli.instances.importing.choices import ImportOptions, parse_dropped_features, parse_firmware
    from bettercompute.cli.instances.importing.vm_import import ImportSettings

    _check_source_or_list(source, list_file, name=name, address=address, seed=seed)
    if back and (finish or again or dry_run):
        raise typer.BadParameter("--back undoes an import: leave out --finish, --again and --dry-run")
    if list_file is not None and again:
        raise typer.BadParameter("--again is for one VM: give its source, and repeat the list afterwards")
    # The options shared with `instances create`, by their names in the API. `or None` leaves out a flag not given.
    create_options = {
        "licences": options.parse_licences(licence),
        "pool": pool,
        "site": site,
        "spread_group": spread_group,
        "selector": selector,
        "runtime": runtime,
        "nested": nested,
        "dedicated": dedicated or None,
        "huge_pages": huge_pages or None,
        "gpus": gpus,
        "gpu_model": gpu_model,
        "deny_out": split_comma_values(deny_out),
        "publish": split_comma_values(publish),
        "ssh_host_only": ssh_host_only or None,
        "bandwidth_bits_per_second": bandwidth,
        "connections": connections,
        "disk_iops": disk_iops,
        "disk_bytes_per_second": disk_rate,
        "cpu_percent": cpu_limit,
        "shutdown_timeout_ms": shutdown_timeout,
        "protected": protected or None,
        "delete_protection": delete_protection,
        "backups": backups,
        "freeze": freeze,
        "os": os,
        "upstream_mac": upstream_mac,
        "title": title,
        "labels": labels.title_and_label_fields(None, label).get("labels"),
    }
    choices = ImportOptions(
        create_fields=options.drop_unset_fields(create_options),
        source=source or "",
        name=name,
        owner=owner,
        plan=plan,
        address=split_comma_values(address) or (),
        network=network,
        node=node,
        vcpus=vcpus,
        memory=memory,
        disk=disk,
        allow=split_comma_values(allow) or (),
        firewall=split_comma_values(firewall) or (),
        join=split_comma_values(join) or (),
        dhcp=dhcp,
        backup_plan=backup_plan,
        reference=reference,
        over_quota=over_quota,
        nic_name=nic_name,
        public_nic=public_nic,
        boot_disk=boot_disk,
        skip_disk=split_comma_values(skip_disk) or (),
        backing_file=backing_file or (),
        drop=parse_dropped_features(split_comma_values(drop) or ()),
        seed=seed,
        no_seed=no_seed,
        keep_stopped=keep_stopped,
        no_check=no_check,
        timeout=timeout,
        new_tpm=new_tpm,
        timezone=timezone,
        firmware=firmware and parse_firmware(firmware),
    )
    settings = ImportSettings(
        client=ApiClient.from_environment(api),
        dry_run=dry_run,
        finish=finish,
        back=back,
        again=again,
        wait_ms=_DEFAULT_WAIT_MS if wait is None else wait,
        why=why or "",
    )
    if list_file is None:
        raise typer.Exit(batch.import_one(choices, settings, yes=yes, json=json))
    raise typer.Exit(batch.import_list(list_file, choices, settings, yes=yes, json=json))


def _check_source_or_list(
    source: str | None, list_file: str | None, *, name: str | None, address: list[str] | None, seed: str | None
) -> None:
    """Require either a source or a list, and refuse a list with options that describe a single VM."""
    if (source is None) == (list_file is None):
        raise typer.BadParameter("give either a source, such as proxmox:101, or --list FILE")
    if list_file is not None and (name or address or seed):
        raise typer.BadParameter("--name, --address and --seed are for one VM: make them columns of the list")
