"""How to log in to an instance. The API states it, so that no page, command or shop has to guess.

cloud-init gives the keys to the image's default user, and the password to root. What the customer or the user data have
changed inside the guest is not known here.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final

from bettercompute.protocol.messages import InstanceSpec
from bettercompute.vms import entries
from bettercompute.vms.backups.backup_store import installed_image_name, is_restored
from bettercompute.vms.guest import kept_devices, passwords
from bettercompute.vms.guest.guest_options import boots_windows
from bettercompute.vms.network import blocks, floating

__all__: list[str] = []

_SSH_PORT: Final = 22
_RDP_PORT: Final = 3389
# The user's name goes into a line for a shell.
_PLAIN_USER: Final = re.compile(r"\w[\w.-]*", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class Login:
    """`models.instances.LoginShape` explains the fields."""

    protocol: str
    user: str
    key_user: str
    password_user: str
    address: str
    port: int
    command: str
    text: str
    console_only: bool


def booted_image(spec: InstanceSpec) -> str:
    """Return the name of the image whose system the guest boots. Empty: it is not known."""
    return spec.rescue_image.name or installed_image_name(spec.image)


def of_instance(spec: InstanceSpec, *, image_user: str) -> Login:
    """Return the login under a spec. `image_user` is the default user of its `booted_image`."""
    is_windows = boots_windows(spec)
    password_user = passwords.default_user(spec)
    # With an imported cloud-init drive or with none, we have set up no account in the guest.
    lacks_our_seed = kept_devices.seed_in_use(spec) != ""  # empty stands for our own drive
    address, port = _endpoint(spec, _RDP_PORT if is_windows else _SSH_PORT)
    image_user = image_user if _PLAIN_USER.fullmatch(image_user) else ""
    key_user = ""
    if lacks_our_seed:
        user, text = "", "Log in with an account that was set up in this system, such as in its installer."
    elif is_windows:
        user, text = password_user, f"Log in as {password_user}. If you have no password for that user, reset it."
    else:
        has_keys = bool(spec.ssh_authorized_keys or spec.rescue_ssh_keys)
        key_user = image_user if has_keys else ""
        user = password_user if _suggests_password(spec, has_keys=has_keys) else image_user
        text = " ".join(_login_hints(spec, has_keys=has_keys, key_user=key_user))
    command = _rdp_target(address, port) if is_windows else _ssh_command(user or "USER", address, port)
    return Login(
        protocol="rdp" if is_windows else "ssh",
        user=user,
        key_user=key_user,
        password_user=password_user,
        address=address,
        port=port,
        command=command if address else "",
        text=text,
        console_only=not (is_windows or lacks_our_seed or _may_accept_ssh(spec)),
    )


def _suggests_password(spec: InstanceSpec, *, has_keys: bool) -> bool:
    """Return whether the login to suggest is root's password, rather than a key for the image's user."""
    ssh_accepts_password, has_stored_password = spec.ssh_password, bool(spec.password_ref)
    if has_keys:
        return ssh_accepts_password and has_stored_password
    # With neither a key nor a password, user data may have given the image's user a key.
    return ssh_accepts_password or has_stored_password


def _is_from_backup_or_template(spec: InstanceSpec) -> bool:
    return bool(spec.image.authorization_ref)  # only these are in backup storage


def _may_accept_ssh(spec: InstanceSpec) -> bool:
    """Return whether SSH may let somebody in. User data, a backup or a template can have brought an unknown key."""
    has_keys = spec.ssh_authorized_keys or spec.rescue_ssh_keys
    return bool(has_keys or spec.ssh_password or spec.user_data_ref or _is_from_backup_or_template(spec))


def _login_hints(spec: InstanceSpec, *, has_keys: bool, key_user: str) -> Iterator[str]:
    if has_keys:
        account = key_user or "the system's default user, such as debian, ubuntu or root"
        yield f"Your SSH key logs in as {account}."
    if spec.password_ref and spec.ssh_password:
        yield "Log in with root's password, by SSH or on the console."
    elif spec.password_ref:
        yield "Root's password works only on the console."
    elif is_restored(spec.image):
        yield "This system was restored, and has the SSH keys and passwords of its backup."
    elif not has_keys:
        # After a rescue, the spec looks like a reinstall without a password, but the disk still has its old password.
        where = "by SSH or on the console" if spec.ssh_password else "on the console"
        yield f"This system was given no SSH key. Log in as root {where}. If it has no password yet, reset it."


def _endpoint(spec: InstanceSpec, guest_port: int) -> tuple[str, int]:
    """Return where the internet reaches a port of the guest. Without a way in, the address is empty."""
    # A port that the host forwards to the guest takes precedence over the guest's own public IP addresses.
    for forward in spec.ports:
        if (forward.protocol, forward.guest_port) == ("tcp", guest_port):
            return forward.address, forward.port
    # Otherwise take the guest's first public IP address. Its own addresses come before the floating ones.
    public_prefixes = blocks.public_leases(spec)
    guest_addresses = [*map(ip_address, entries.plain_addresses(spec)), *map(floating.address_in, public_prefixes)]
    for address in guest_addresses:
        if any(address in prefix for prefix in public_prefixes):
            return str(address), guest_port
    return "", guest_port


def _ssh_command(user: str, address: str, port: int) -> str:
    return f"ssh {user}@{address}" if port == _SSH_PORT else f"ssh -p {port} {user}@{address}"


def _rdp_target(address: str, port: int) -> str:
    host = f"[{address}]" if ":" in address else address
    return host if port == _RDP_PORT else f"{host}:{port}"
