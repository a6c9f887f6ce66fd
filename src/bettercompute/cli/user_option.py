"""The option `--user` of the commands that run programs on nodes."""

from __future__ import annotations

from typing import Final

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import shown

__all__ = ["USER_HELP", "choose_user"]

USER_HELP: Final = "Run as this account, which the node must list in `users` of its access table."


def choose_user(name: str | None, *, root: bool) -> tuple[bool, str]:
    """Return (whether to run as root, the account's name) from the options --user and --root.

    The name is empty for root and for the default account. `--user root` means `--root`. Raises `Refused` with
    BAD_REQUEST for an invalid name, or if the two options conflict.
    """
    if name is None:
        return root, ""
    if name == "root":
        return True, ""
    from bettercompute.protocol.tunnel_requests import USER_NAME  # slow to import, and only needed for --user

    # An empty name is refused too: `--user "$UNSET"` must not fall back to the default account.
    if not USER_NAME.fullmatch(name):
        raise refuse(Reason.BAD_REQUEST, f"--user {shown(name)}: write the name of an account, as in postgres")
    if root:
        raise refuse(Reason.BAD_REQUEST, f"--root and --user {name} name two users: leave out one of them")
    return False, name
