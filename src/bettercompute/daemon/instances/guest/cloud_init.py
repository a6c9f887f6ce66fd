"""The disk `cidata`, from which cloud-init configures a guest. Being a disk, it is there at every boot.

The documents are JSON, which is also YAML, so no text of a user can change their structure.

A `Seed` is the data for cloud-init that is not in the spec, such as secrets. A hook is a piece of shell script that
cloud-init runs at every boot. An imported guest may keep the files of its former cloud-init drive (`KEPT_SEED`).
"""

from __future__ import annotations

import codecs
import hashlib
import io
import json
import re
from pathlib import PurePosixPath

from bettercompute.daemon.instances.guest import cloudbase_init, old_drives
from bettercompute.daemon.instances.guest.network_config import network_config
from bettercompute.daemon.instances.ports import Seed
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.vms.guest import kept_devices, kept_seeds
from bettercompute.vms.guest.guest_options import boots_windows

__all__ = ["cidata_disk", "cidata_files", "document", "without_editor_marks"]

_PASSWORD_HASH = re.compile(r"\$[A-Za-z0-9./$=]+")
# sshd uses the first value that it reads, so this file `00-*` overrides the later file in which cloud images forbid
# passwords. The hook writes it only once, so that the customer can remove it.
_SSH_PASSWORD_HOOK = (
    "cloud-init-per once ssh_password sh -c 'mkdir -p /etc/ssh/sshd_config.d && "  # noqa: S105 - a script
    'printf "PasswordAuthentication yes\\nPermitRootLogin yes\\n" >/etc/ssh/sshd_config.d/00-root-password.conf\'\n'
)


def cidata_files(entry: messages.InstanceSpec, seed: Seed) -> dict[str, bytes]:
    """Return the files of cloud-init's data source NoCloud, or those of the guest's former drive, by path."""
    addresses = sorted(address for network in entry.networks for address in network.addresses)
    hooks = _password_hook(entry.password_ref, seed.password_hash)
    if entry.device_ids:  # GPUs
        hooks += _nvlink_hook(seed)
    if entry.ssh_password and seed.password_hash:
        hooks += _SSH_PASSWORD_HOOK
    address_hook = ""
    if entry.addresses_changed_at_ms:
        address_hook = _address_hook(entry.addresses_changed_at_ms, addresses)
    keeps_former_drive = kept_devices.seed_in_use(entry) == kept_devices.KEPT_SEED
    if keeps_former_drive:
        files = _kept_files(seed)
        # `NO_CLOUD` is the file that shows that the drive has the NoCloud format, and is no OpenStack config drive.
        if address_hook and kept_seeds.NO_CLOUD in files:
            files["network-config"] = document(network_config(entry, seed))
            hooks += address_hook
        return old_drives.with_vendor_data(files, _vendor_data(hooks, extra_parts=b""))
    is_rescue = entry.HasField("rescue_image")
    first_addresses = sorted(entry.original_addresses) or addresses
    rescue_keys = list(entry.rescue_ssh_keys) if is_rescue else []
    meta_data: dict[str, object] = {
        # With a new id, cloud-init replaces the SSH host keys and runs the user data again. So the id is derived from
        # the original addresses, and survives a change of address. But cloud-init reconfigures the network only for a
        # new id, so such a change needs `_address_hook`.
        "instance-id": f"{entry.instance_id}-{_digest(*first_addresses)}",
        "local-hostname": entry.hostname or entry.name or entry.instance_id,
        "public-keys": rescue_keys or list(entry.ssh_authorized_keys),
    }
    if boots_windows(entry):
        return _windows_files(entry, seed, meta_data)
    return {
        "meta-data": document(meta_data),
        "network-config": document(network_config(entry, seed)),
        # User data may format the very disks that a rescue is to save.
        "user-data": b"" if is_rescue else without_editor_marks(seed.user_data),
        "vendor-data": _vendor_data(hooks + address_hook, b"" if is_rescue else seed.vendor_data),
    }


def cidata_disk(entry: messages.InstanceSpec, seed: Seed) -> bytes:
    """Return the files as an ISO 9660 file system."""
    # Imported late to keep an idle daemon small.
    import pycdlib

    disk = pycdlib.PyCdlib()
    files = cidata_files(entry, seed)
    label = "cidata" if kept_seeds.NO_CLOUD in files else "config-2"
    disk.new(interchange_level=3, joliet=3, rock_ridge="1.09", vol_ident=label)
    folders = sorted({str(folder) for path in files for folder in PurePosixPath(path).parents[:-1]})
    short_paths = {"": ""}  # the ISO 9660 path of each long path, beginning with the root folder
    for path in (*folders, *files):
        folder, _, name = path.rpartition("/")
        # Readers use the long names. The short ones only have to be different.
        short_path = f"{short_paths[folder]}/{re.sub('[^A-Z0-9]', '_', name.upper())[:24]}"
        if short_path in short_paths.values():
            short_path = f"{short_paths[folder]}/_{len(short_paths)}"
        short_paths[path] = short_path
        if (content := files.get(path)) is None:
            disk.add_directory(short_path, name, f"/{path}", file_mode=0o040500)
        else:
            disk.add_fp(io.BytesIO(content), len(content), f"{short_path}.;1", name, f"/{path}", file_mode=0o100400)
    output = io.BytesIO()
    disk.write_fp(output)
    disk.close()
    return output.getvalue()


def _windows_files(spec: messages.InstanceSpec, seed: Seed, meta_data: dict[str, object]) -> dict[str, bytes]:
    """Return the files for cloudbase-init. Our user data replaces the customer's if a password has to be set."""
    generated = cloudbase_init.user_data_with(seed.first_password, cloudbase_init.address_commands(spec))
    files = {
        "meta-data": document(meta_data | {"public-keys": cloudbase_init.public_keys(spec)}),
        "user-data": generated if seed.first_password or not seed.user_data else without_editor_marks(seed.user_data),
    }
    if spec.networks:
        # cloudbase-init configures the network only once, whereas a DHCP lease follows a change of address.
        files["network-config"] = document(network_config(spec, seed, leases_ipv4=spec.dhcp))
    return files


def _kept_files(seed: Seed) -> dict[str, bytes]:
    """Return the former drive's files. With any others, cloud-init would replace host keys and lock the password."""
    try:
        return kept_seeds.unpack(seed.kept_files)
    except Refused:
        problem = "the host lacks the files of the guest's cloud-init drive"
        fix = "connect it to the control plane, or restore a backup"
        raise InstanceFailed("secret-unavailable", f"{problem}: {fix}") from None


def _vendor_data(hooks: str, extra_parts: bytes) -> bytes:
    """Return the hooks as vendor data, followed by `extra_parts`, a JSON list of further parts."""
    # A boot hook runs at every boot, and no cloud-config in the user data is merged with it.
    hook = f"#cloud-boothook\n#!/bin/sh\n{hooks}" if hooks else ""
    if not extra_parts:
        return hook.encode()
    return b"#cloud-config-archive\n" + document([part for part in (hook, *json.loads(extra_parts)) if part])


def _address_hook(changed_at_ms: int, addresses: list[str]) -> str:
    """Return the boot hook that makes cloud-init configure the network again, once per change and disk.

    This hook must come last. It deletes the stored instance id, so cloud-init configures the network as for a new
    instance. Other modules do not run again, because their semaphore files are kept under the unchanged id.
    cloud-init configures the network before it runs hooks, so the hook reboots the guest.

    A disk on which no module has run is in its first boot, and has the new addresses already. The hook's marker file is
    on the disk, so it also corrects a snapshot or a backup from before the change.
    """
    mark = f"/var/lib/cloud/data/addresses-{_digest(str(changed_at_ms), *addresses)}"
    return (
        f"if [ ! -e {mark} ] && touch {mark} && ls /var/lib/cloud/instance/sem/config_* >/dev/null 2>&1; then\n"
        "  echo 'The IP address has changed: rebooting to configure it.'\n"
        "  rm -f /var/lib/cloud/data/instance-id && sync && reboot\n"
        "fi\n"
    )


def _nvlink_hook(seed: Seed) -> str:
    """Return the boot hook that disables NVLink in a guest without the NVSwitches, and enables it in others.

    Without the NVSwitches, NVIDIA's driver would wait for a fabric, and CUDA would fail with error 802.
    """
    file = "/etc/modprobe.d/better-compute-nvlink.conf"
    if seed.lacks_nvswitches:
        needs_change = f"! -e {file}"
        change = f"echo 'options nvidia NVreg_NvLinkDisable=1' >{file}"
    else:
        needs_change = f"-e {file}"
        change = f"rm {file}"
    return (
        f"if [ -d /etc/modprobe.d ] && [ {needs_change} ]; then\n"
        f"  {change}\n"
        "  modprobe -r nvidia_uvm nvidia_drm nvidia_modeset nvidia 2>/dev/null && modprobe nvidia || true\n"
        "fi\n"
    )


def _password_hook(reference: str, password_hash: str) -> str:
    """Return the hook that sets root's password only once, so that a later change by the customer survives boots."""
    if not password_hash:
        return ""
    if _PASSWORD_HASH.fullmatch(password_hash) is None:
        raise InstanceFailed("bad-entry", "the hash of root's password is damaged: run `instances password` again")
    once = f"cloud-init-per once password_{_digest(reference, password_hash)}"
    return (
        "if command -v chpasswd >/dev/null; then\n"
        f"  echo 'root:{password_hash}' | {once} chpasswd -e\n"
        "else  # FreeBSD\n"
        f"  echo '{password_hash}' | {once} pw usermod root -H 0\n"
        "fi\n"
    )


def without_editor_marks(user_data: bytes) -> bytes:
    """Remove a byte order mark and CRLF line ends.

    cloud-init silently ignores a text with a byte order mark, and CRLF breaks a script's `#!` line.
    """
    if user_data.startswith((codecs.BOM_UTF16_LE + b"#\0", codecs.BOM_UTF16_BE + b"\0#")):
        user_data = user_data.decode("utf-16", "replace").encode()
    user_data = user_data.removeprefix(codecs.BOM_UTF8)
    return user_data.replace(b"\r\n", b"\n") if re.match(rb"#.*\r\n", user_data) else user_data


def document(value: object) -> bytes:
    """Return a value as JSON that cloud-init's YAML parser accepts."""
    # YAML reads JSON's pairs of surrogates as two characters, and refuses unprintable ones.
    return "".join(filter(str.isprintable, json.dumps(value, ensure_ascii=False))).encode() + b"\n"


def _digest(*texts: str) -> str:
    return hashlib.sha256(" ".join(texts).encode()).hexdigest()[:12]
