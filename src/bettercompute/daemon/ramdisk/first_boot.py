"""The partition CIDATA: cloud-init's files, and the files that install bcd and join the node at the first boot."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from dataclasses import replace
from importlib import resources
from pathlib import Path
from typing import Final

from bettercompute.daemon.blocking import run_blocking
from bettercompute.daemon.handlers import HandlerContext
from bettercompute.daemon.identity.evidence import PROVISIONED
from bettercompute.daemon.instances.guest.cloud_init import document, without_editor_marks
from bettercompute.daemon.ramdisk.machine import Machine
from bettercompute.daemon.ramdisk.settings import PROXY_CA_FILE, websocket_table
from bettercompute.daemon.ramdisk.tools import run_tool
from bettercompute.metal.boot_file import BootFile
from bettercompute.metal.partitions import MIB
from bettercompute.metal.volumes import CIDATA
from bettercompute.pki import join_token
from bettercompute.protocol import messages

__all__ = ["RELEASE_ARCHIVE", "first_boot_files", "largest_file_system_bytes", "make_file_system"]

RELEASE_ARCHIVE: Final = "opt/bcd-release.tar.gz"

# For FAT's own tables, and files that do not fill their last cluster.
_SPARE_MIB: Final = 2


def first_boot_files(
    machine: Machine, payload: messages.DeployImagePayload, *, instance_id: str, user_data: bytes, credential: bytes
) -> dict[str, bytes | Path]:
    """Return the content of CIDATA by file name. Without `with_bcd` it has no files of bcd."""
    boot = machine.boot
    files: dict[str, bytes | Path] = {
        "meta-data": document(
            {"instance-id": instance_id, "local-hostname": payload.hostname, "public-keys": list(payload.ssh_keys)}
        ),
        "network-config": payload.network_config.encode() or document(_default_network(boot, vlan=machine.tagged_vlan)),
        "user-data": without_editor_marks(user_data),
    }
    if not payload.with_bcd:
        return files
    # The new system joins with a copy of the ramdisk's join token that has a secret of its own.
    token = replace(join_token.parse_token(boot.join_string), secret=credential, attestor=PROVISIONED)
    files["vendor-data"] = resources.files(__package__).joinpath("vendor-data.sh").read_bytes()
    files["bcd-join"] = f"{join_token.format_token(token)}\n".encode()
    files["bcd.toml"] = websocket_table(boot, root=Path("/")).encode()
    if boot.proxy_ca_pem:
        files[Path(PROXY_CA_FILE).name] = boot.proxy_ca_pem.encode()
    if machine.root.exists(RELEASE_ARCHIVE):
        files[Path(RELEASE_ARCHIVE).name] = machine.root.folder / RELEASE_ARCHIVE
    return files


async def make_file_system(
    context: HandlerContext, files: Mapping[str, bytes | Path], *, sector_bytes: int, to: Path
) -> int:
    """Make a FAT file system in the new file `to`, and return its size.

    `files` maps each file name to its bytes, or to the path of a file that already has this name.
    """
    with tempfile.TemporaryDirectory(dir=to.parent) as folder:
        sources = await run_blocking(lambda: [_on_disk(Path(folder, name), content) for name, content in files.items()])
        size_mib = _size_mib(sum(source.stat().st_size for source in sources))
        await run_tool(context, "mkfs.vfat", "-n", CIDATA, "-S", str(sector_bytes), "-C", to, str(size_mib * 1024))
        await run_tool(context, "mcopy", "-Q", "-i", to, *sources, "::")
    return size_mib * MIB


def largest_file_system_bytes(machine: Machine) -> int:
    """Return an upper bound of CIDATA's size: bcd's archive, plus a MiB for the files from a command's payload."""
    archive = machine.root.folder / RELEASE_ARCHIVE
    return _size_mib(MIB + (archive.stat().st_size if archive.exists() else 0)) * MIB


def _size_mib(content_bytes: int) -> int:
    return content_bytes // MIB + 1 + _SPARE_MIB


def _default_network(boot: BootFile, *, vlan: int) -> dict[str, object]:
    port = {"match": {"macaddress": boot.mac_address}}
    interface: dict[str, object] = {}
    # `given_address` is the IP address that the site agent has assigned to this machine.
    if (given := boot.given_address) is not None and given.router:
        # The system must start without the site agent. With DHCP beside a fixed address, NetworkManager would drop
        # both when nobody answers.
        interface |= {"addresses": [given.address], "routes": [{"to": "0.0.0.0/0", "via": given.router}]}
        if given.dns:
            interface["nameservers"] = {"addresses": list(given.dns)}
    else:
        # With the MAC address as its id, the system gets the address that its ramdisk had.
        interface |= {"dhcp4": True, "dhcp-identifier": "mac"}
    if not vlan:
        return {"version": 2, "ethernets": {"boot0": port | interface}}
    # Without netplan, cloud-init finds a VLAN's port only by its name.
    tagged = {f"boot0.{vlan}": {"id": vlan, "link": "boot0", **interface}}
    return {"version": 2, "ethernets": {"boot0": {**port, "set-name": "boot0"}}, "vlans": tagged}


def _on_disk(path: Path, content: bytes | Path) -> Path:
    if isinstance(content, Path):
        return content
    path.write_bytes(content)
    return path
