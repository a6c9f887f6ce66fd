"""What sets a password in a guest: cloud-init, the guest agent, or at the first boot of Windows, cloudbase-init."""

from __future__ import annotations

from typing import Final

from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.vms.guest import kept_devices
from bettercompute.vms.guest.guest_options import boots_windows

__all__: list[str] = []

ROOT: Final = "root"
ADMINISTRATOR: Final = "Administrator"
# cloudbase-init skips a user whose password is longer.
_INITIAL_PASSWORD_CHARS_MAX: Final = 20
_KINDS_OF_CHARACTERS: Final = (str.isupper, str.islower, str.isdigit, lambda char: not (char.isalnum() or char == " "))


def default_user(entry: messages.InstanceSpec) -> str:
    """Return the account whose password is meant if a request names none."""
    return ADMINISTRATOR if boots_windows(entry) else ROOT


def needs_guest_agent(entry: messages.InstanceSpec, user: str = ROOT) -> bool:
    """Return whether only the guest agent can set this user's password. cloud-init sets root's, from a hash."""
    has_no_cloud_init_drive = kept_devices.seed_in_use(entry) == kept_devices.NO_SEED
    return user != ROOT or boots_windows(entry) or has_no_cloud_init_drive


def check_initial_windows_password(entry: messages.InstanceSpec, password: str, *, has_user_data: bool) -> None:
    """Refuse a password for a new Windows instance that its guest would silently drop."""
    later = "leave it out, and set a password when Windows has booted"
    # An imported guest may have its former cloud-init drive or none. Then we cannot pass it any data.
    lacks_our_cloud_init_drive = bool(kept_devices.seed_in_use(entry))
    if has_user_data or lacks_our_cloud_init_drive:
        problem, fix = "Windows takes its first password as user data, and this instance has its own", later
    elif entry.state != messages.INSTANCE_STATE_RUNNING:
        problem, fix = "the first password of Windows is kept for five minutes, and this instance starts later", later
    elif not password.isascii() or len(password) > _INITIAL_PASSWORD_CHARS_MAX:
        problem = f"the first password of Windows has at most {_INITIAL_PASSWORD_CHARS_MAX} ASCII characters"
        fix = "use another"
    elif _count_kinds_of_characters(password) < 3 or "administrator" in password.lower():
        problem = "Windows refuses a password that is simple or contains the user's name"
        fix = "use three of these: capitals, small letters, digits and punctuation"
    else:
        return
    raise refuse(Reason.BAD_REQUEST, problem, fix=fix, customer_fix=fix)


def _count_kinds_of_characters(password: str) -> int:
    return sum(any(map(is_kind, password)) for is_kind in _KINDS_OF_CHARACTERS)
