"""`better-compute dev --runtime` and `--gpus`: check this machine, enable the nodes, and clean up after guests.

The *stack* is all that `dev` starts: PostgreSQL, the control plane and the nodes. It is temporary without `--dir`.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances import views
from bettercompute.cli.instances.capacity import is_ready, wait_until_ready, why_not_ready
from bettercompute.cli.waiting import poll_until
from bettercompute.errors import Unavailable
from bettercompute.text.quoting import shown

__all__: list[str] = []

SIMULATED_RUNTIME: Final = "files"
"""The runtime that only simulates instances."""
KVM_RUNTIME: Final = "libvirt-kvm"
SUGGESTED_COMMANDS: Final = {
    SIMULATED_RUNTIME: "better-compute instances create web-1 --image demo --wait 30s",
    KVM_RUNTIME: "better-compute images add debian-13",
}

_WAIT_TIMEOUT_S: Final = 120.0
# The runtime `files` downloads nothing, and no name below .invalid ever resolves.
_DEMO_IMAGE: Final = {"name": "demo", "url": "https://pretended.invalid/demo", "sha256": "0" * 64, "format": "qcow2"}
# The default reserves of memory and disk for the host are too large for a laptop.
_LAPTOP_RESERVES: Final = {"keep_memory_bytes": 1 << 30, "keep_disk_bytes": 2 << 30}
_DEBIAN_PACKAGES_BY_PROGRAM: Final = {"virsh": "libvirt-daemon-system", "qemu-img": "qemu-utils", "nft": "nftables"}


def check_options(*, runtime: str | None, accelerator: str | None, nodes: int, instances: int, gpus: int = 0) -> None:
    """Refuse options that do not go together, or that this machine cannot serve, before anything is started."""
    if runtime not in (None, SIMULATED_RUNTIME, KVM_RUNTIME):
        raise typer.BadParameter(f"--runtime is {SIMULATED_RUNTIME} or {KVM_RUNTIME}, not {shown(runtime)}")
    if accelerator not in (None, "kvm", "tcg"):
        raise typer.BadParameter(f"--accelerator is kvm or tcg, not {shown(accelerator)}")
    if accelerator and not runtime:
        raise typer.BadParameter(f"--accelerator is for guests: add --runtime {KVM_RUNTIME}")
    if instances and runtime != SIMULATED_RUNTIME:
        raise typer.BadParameter(f"--instances makes simulated ones: it needs --runtime {SIMULATED_RUNTIME}")
    if runtime != KVM_RUNTIME:
        return
    if gpus:
        raise typer.BadParameter(
            f"--gpus are simulated, and a real guest cannot have them: use --runtime {SIMULATED_RUNTIME}"
        )
    if nodes > 1:
        raise typer.BadParameter(f"--runtime {KVM_RUNTIME} allows one node, because two would sell this machine twice")
    if os.geteuid() != 0:
        raise typer.BadParameter(
            f"--runtime {KVM_RUNTIME} needs root: run it with sudo, or use --runtime {SIMULATED_RUNTIME}"
        )
    if missing := [program for program in _DEBIAN_PACKAGES_BY_PROGRAM if shutil.which(program) is None]:
        packages = " ".join(_DEBIAN_PACKAGES_BY_PROGRAM[program] for program in missing)
        raise typer.BadParameter(
            f"--runtime {KVM_RUNTIME} needs {', '.join(missing)}: on Debian, `apt install {packages}`"
        )
    if accelerator != "tcg" and not Path("/dev/kvm").exists():
        raise typer.BadParameter(
            "this machine has no /dev/kvm: turn on virtualization in its firmware, or emulate with --accelerator tcg"
        )


def suggested_booking_command(gpus: int) -> str | None:
    """Return a command that books all GPUs of a node for a day, if it has any."""
    until = time.strftime("%Y-%m-%dT%H:00Z", time.gmtime(time.time() + 86_400))
    return f"better-compute bookings create --gpus {gpus} --until {until} --wait 30s" if gpus else None


def enable_nodes_and_wait(
    client: ApiClient,
    node_ids: Sequence[str],
    *,
    runtime: str,
    instances: int,
    stopped: Callable[[], bool],
    gpus: int = 0,
) -> None:
    """Enable new nodes, and return when they have reported. A node that an operator has disabled stays so."""
    if runtime == SIMULATED_RUNTIME and all(image["name"] != "demo" for image in client.pages("/v1/images")):
        client.post("/v1/images", _DEMO_IMAGE)
    hosts = _enable_new_nodes(client, node_ids, runtime=runtime)
    # A pending `spec.allow` command means that approvers have yet to allow the node to host instances. Do not wait for
    # such a node: they can sign only once the stack is running.
    unapproved_node_ids = {
        command["node_id"] for command in client.pages("/v1/commands", kind="spec.allow", state="pending")
    }
    hosts = [host for host in hosts if host["enabled"] and host["node_id"] not in unapproved_node_ids]
    if unapproved_node_ids:
        output.note("some nodes wait for approvers: `better-compute approve` lists what to sign")
    until_s = time.monotonic() + _WAIT_TIMEOUT_S
    hosts = wait_until_ready(client, hosts, until_s=until_s, stopped=stopped)

    def have_gpus() -> bool:
        gpu_counts = {host["node_id"]: host["total"]["devices"] for host in client.get("/v1/capacity")["items"]}
        return all(gpu_counts.get(host["node_id"]) for host in hosts)

    if gpus:  # a host may report its capacity before it has looked at its GPUs
        poll_until(lambda: stopped() or have_gpus(), bool, until_s=until_s)
    if stopped():
        return
    if waiting := [host for host in hosts if not is_ready(host)]:
        raise Unavailable(f"not ready within {_WAIT_TIMEOUT_S:.0f} s: {why_not_ready(waiting)}")
    # Create the demo VMs only once: a reused stack has them already, or its user has deleted them.
    if instances and not any(client.pages("/v1/instances", all=True)):
        for number in range(1, instances + 1):
            client.post("/v1/instances", {"name": f"demo-{number}", "image": "demo"})
        poll_until(lambda: stopped() or not any(client.pages("/v1/instances", state="starting")), bool, until_s=until_s)


def _enable_new_nodes(client: ApiClient, node_ids: Sequence[str], *, runtime: str) -> list[dict[str, Any]]:
    """Enable the nodes that are not hosts yet, and return the host record of every node in `node_ids`."""
    hosts = [host for host in client.get("/v1/capacity")["items"] if host["node_id"] in node_ids]
    if new := sorted(set(node_ids) - {host["node_id"] for host in hosts}):
        answer = client.post(
            "/v1/capacity/enable", {"node_ids": new, **(_LAPTOP_RESERVES if runtime == KVM_RUNTIME else {})}
        )
        hosts += answer["items"]
    return hosts


def print_instances(client: ApiClient, *, runtime: str) -> None:
    """Print the instances, and say whether they are real."""
    if found := list(client.pages("/v1/instances")):
        output.console.print("")
        views.print_list(found, wide=False, empty="")
    if runtime == SIMULATED_RUNTIME:
        output.console.print(
            f"Instances are simulated here: no guest runs. `dev --runtime {KVM_RUNTIME}` boots real ones."
        )


def delete_vms_at_exit(client: ApiClient, guests_folder: Path, *, keep: bool) -> None:
    """Delete the VMs of a temporary stack, which would otherwise keep running with nothing to manage them.

    `keep` means that the stack will be reused, so its VMs stay.
    """
    instances = list(client.pages("/v1/instances"))
    if keep:
        if any(instance["state"] != "stopped" for instance in instances):
            output.note(
                "guests go on running; to end them, start this stack again and use `instances stop` or `delete`"
            )
        return
    if instances:
        output.note(f"deleting {output.pluralize(len(instances), 'instance')} of this temporary stack")
    for instance in instances:
        path = path_of("instances", instance["instance_id"])
        if instance["protected"]:
            client.patch(path, {"protected": False})
        client.delete(path)
    until_s = time.monotonic() + _WAIT_TIMEOUT_S
    are_all_deleted = poll_until(lambda: not any(client.pages("/v1/instances")), bool, until_s=until_s)
    if are_all_deleted:
        shutil.rmtree(guests_folder, ignore_errors=True)
        return
    output.note(
        f"warning: some guests were not deleted: `virsh list` shows them, and their disks are in {guests_folder}"
    )
