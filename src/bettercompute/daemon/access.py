"""What the host's owner allows operators to do here: the `[access]` table of bcd's configuration.

The control plane has its own rules. The host enforces this table regardless, so a stolen token or a compromised gateway
cannot bypass it. See docs/install/daemon.md, "Access".

A power is a named action that the control plane can request from a host (see `protocol.powers`).
"""

from __future__ import annotations

import grp
import ipaddress
import os
import pwd
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TypeAlias

from bettercompute.daemon.login.home import ordinary_home
from bettercompute.daemon.login.host_files import LoginSettings, read_login_settings
from bettercompute.daemon.login.limits import Account
from bettercompute.errors import Refused
from bettercompute.protocol.powers import POWERS, Consent
from bettercompute.session.tunnels import TunnelReason, refuse_tunnel

OPS: Final = ("script", "exec", "ssh", "tcp")
ORDINARY_USER: Final = "bcd-run"
LOCAL_TCP: Final = ("127.0.0.1:*", "[::1]:*")
# The fallback if the user `bcd-run` was never created, as after an installation by pip.
_NOBODY: Final = "nobody"
# Administrators' programs, such as `ip` and `lsblk`, are in the sbin folders.
_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_NO_LOGIN: Final = frozenset({"", "nologin", "false", "sync"})
_BASH_PATHS: Final = ("/bin/bash", "/usr/bin/bash")
_FALLBACK_SHELL: Final = "/bin/sh"
# These powers start programs as a user that bcd does not choose.
_AS_ANY_USER: Final = frozenset({"ssh", "host.k8s_join"})

_Address: TypeAlias = ipaddress.IPv4Address | ipaddress.IPv6Address
_Network: TypeAlias = ipaddress.IPv4Network | ipaddress.IPv6Network


@dataclass(frozen=True, slots=True)
class TcpRule:
    """An entry of `tcp`: a network, and one port or (`None`) every port."""

    network: _Network
    port: int | None

    def allows(self, address: _Address, port: int) -> bool:
        """Return whether a connection to this address and port may be opened."""
        return address in self.network and self.port in {None, port}


def parse_tcp_rule(text: str) -> TcpRule:
    """Parse ADDRESS:PORT or NETWORK:PORT. `*` is every port; an IPv6 address may be in brackets.

    Raises:
        ValueError: the text has neither form.
    """
    network, colon, port = text.strip().rpartition(":")
    network = network.removeprefix("[").replace("]", "", 1)
    if not colon or not (port == "*" or (port.isascii() and port.isdigit() and 0 < int(port) < 2**16)):
        raise ValueError(text)
    return TcpRule(ipaddress.ip_network(network), None if port == "*" else int(port))


@dataclass(frozen=True, slots=True, kw_only=True)
class AccessSettings:
    """The `[access]` table."""

    ops: tuple[str, ...] = OPS
    """The operations that operators may use on this host. Empty: the host is closed."""
    user: str = ORDINARY_USER
    """The user of programs that do not run as root."""
    root: bool = False
    """Whether programs may run as root."""
    ssh: str = "127.0.0.1:22"
    """The address of the host's SSH server."""
    tcp: tuple[TcpRule, ...] = tuple(map(parse_tcp_rule, LOCAL_TCP))
    """Where tunnels may connect to."""
    deny: tuple[str, ...] = ()
    """The powers that are refused, each by its name or a prefix of it: see `protocol.powers`."""
    guards_bmc_passwords: bool = False
    """Whether to refuse programs with bcd's rights, which could obtain BMC passwords. Derived from `[boot]`."""
    users: tuple[str, ...] = ()
    """The further accounts that a program may ask for by name."""
    guards_ceph_key: bool = False
    """Whether programs with bcd's rights are refused, as they could read the Ceph key. Derived from `[storage]`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostUser:
    """The user account that a program runs as."""

    name: str
    uid: int
    gid: int
    groups: tuple[int, ...]
    """All of its groups, including `gid`."""
    home: str
    shell: str
    """A working shell, even for a user whose login is disabled."""
    login: LoginSettings = field(default_factory=LoginSettings)


def check_power(settings: AccessSettings, name: str) -> None:
    """Refuse with `not-allowed` unless the host's owner allows a power.

    A power's `consent` says what it needs: nothing (`NONE`), that `deny` does not name it (`NOT_DENIED`), or also that
    `ops` is not empty (`OPEN_HOST`).
    """
    consent = POWERS[name].consent if name in POWERS else Consent.OPEN_HOST
    if consent is Consent.OPEN_HOST and not settings.ops:
        raise _not_allowed(f"this host is closed: it allows nothing, not {name}", "add an entry to `ops`")
    if consent is not Consent.NONE and (denial := denial_of(settings, name)):
        raise denial
    if name in _AS_ANY_USER:
        _refuse_if_guarding_credentials(settings, f"{name}, which can start programs as root")


def denial_of(settings: AccessSettings, name: str) -> Refused | None:
    """Return the refusal of a power that `deny` names."""
    for denied in settings.deny:
        if name == denied or name.startswith(f"{denied}."):
            return _not_allowed(f"this host denies {name}", f"remove {denied!r} from `deny`")
    return None


def check_op(settings: AccessSettings, op: str) -> None:
    """Refuse with `not-allowed` unless the host's owner allows `op`, one of `OPS`."""
    if op not in settings.ops:
        allowed = ", ".join(settings.ops) or "nothing"
        raise _not_allowed(f"this host allows {allowed}, not {op}", f"add {op!r} to `ops`")


def check_tcp(settings: AccessSettings, address: str, port: int) -> None:
    """Refuse with `not-allowed` unless an entry of `tcp` matches the address. The caller resolves names first."""
    # Drop an IPv6 zone such as `%eth0`, and treat an IPv4-mapped address as IPv4.
    ip = ipaddress.ip_address(address.partition("%")[0])
    ip = getattr(ip, "ipv4_mapped", None) or ip
    if not any(rule.allows(ip, port) for rule in settings.tcp):
        shown = f"[{ip}]:{port}" if ip.version == 6 else f"{ip}:{port}"
        raise _not_allowed(f"this host does not allow connections to {shown}", f'add "{shown}" to `tcp`')
    ssh = parse_tcp_rule(settings.ssh)
    if port == ssh.port and (ip.is_loopback or ip in ssh.network):
        _refuse_if_guarding_credentials(settings, "connections to its SSH server, which can start programs as root")


def user_for(settings: AccessSettings, *, root: bool, name: str = "") -> HostUser:
    """Return the user that a program runs as. A bcd that is not root runs everything as itself.

    With `name`, return that account if `users` lists it, and refuse otherwise.
    This function queries the host's user database, which may be on the network: call it in a thread.

    Raises:
        Refused: `not-allowed`, if the host's owner has not allowed root or that user, or the user does not exist.
    """
    is_bcd_root = os.geteuid() == 0
    if root or not is_bcd_root:
        _refuse_if_guarding_credentials(settings, "programs that run as root or as bcd's own user")
    if root and not settings.root:
        raise _not_allowed("this host does not allow programs to run as root", "set `root = true`")
    if name:
        return _listed_user(settings, name)
    if not is_bcd_root:
        return _current_user()
    if root:
        return _user(pwd.getpwuid(0))
    return _ordinary_user(settings)


def _ordinary_user(settings: AccessSettings) -> HostUser:
    """Return the user of programs that request neither root nor a named account."""
    candidates = (settings.user, _NOBODY) if settings.user == ORDINARY_USER else (settings.user,)
    for name in candidates:
        try:
            user = _user(pwd.getpwnam(name))
        except KeyError:
            continue
        if user.uid == 0:
            _refuse_if_guarding_credentials(settings, f"programs as {name!a}, who is root")
        return user
    raise _not_allowed(f"the user {settings.user!a} does not exist on this host", "create it, or set another `user`")


def base_environment(user: HostUser, extra: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a program: the variables that a login has, and `extra`."""
    # The standard folders always follow the host's, so that a mistake in its PATH cannot lock operators out.
    # Relative entries are dropped. An unexpanded `PATH=$PATH:...` leaves the literal entry `$PATH`, so root, working
    # in /tmp, would run whatever any user has put into a folder named `/tmp/$PATH`.
    folders = f"{user.login.environment.get('PATH', '')}:{_PATH}".split(":")
    return {
        "HOME": user.home,
        "SHELL": user.shell,
        "USER": user.name,
        "LOGNAME": user.name,
        **user.login.environment,
        "PATH": ":".join(dict.fromkeys(folder for folder in folders if folder.startswith("/"))),
        **extra,
    }


def _listed_user(settings: AccessSettings, name: str) -> HostUser:
    # Check the list before the passwd database, so that the answer does not reveal which other accounts exist.
    if name not in settings.users:
        listed = ", ".join(settings.users) or "no account"
        raise _not_allowed(f"this host lists {listed} for --user, not {name!a}", f"add {name!a} to `users`")
    try:
        entry = pwd.getpwnam(name)
    except KeyError:
        why = f"the user {name!a} does not exist on this host: create the account there, or name another with --user"
        raise refuse_tunnel(TunnelReason.NOT_ALLOWED, why) from None
    if entry.pw_uid == 0:
        # The control plane checks the token's right to run as root, and any approval, only for a --root request.
        # An account with uid 0 would bypass both.
        raise refuse_tunnel(TunnelReason.NOT_ALLOWED, f"the user {name!a} is root on this host: use --root instead")
    if os.geteuid() not in {0, entry.pw_uid}:
        why = f"bcd does not run as root on this host, so it cannot become {name!a}: leave out --user"
        raise refuse_tunnel(TunnelReason.NOT_ALLOWED, why)
    return _user(entry)


def _user(entry: pwd.struct_passwd) -> HostUser:
    groups = {gid: _group_name(gid) for gid in os.getgrouplist(entry.pw_name, entry.pw_gid)}
    return HostUser(
        name=entry.pw_name,
        uid=entry.pw_uid,
        gid=entry.pw_gid,
        groups=tuple(groups),
        home=ordinary_home(entry) if entry.pw_name == ORDINARY_USER else entry.pw_dir or "/",
        shell=_usable_shell(entry.pw_shell),
        login=read_login_settings(Account(name=entry.pw_name, uid=entry.pw_uid, gid=entry.pw_gid, groups=groups)),
    )


def _group_name(gid: int) -> str:
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return str(gid)


def _current_user() -> HostUser:
    try:
        return _user(pwd.getpwuid(os.geteuid()))
    except KeyError:  # a container may run under a uid that has no passwd entry
        return HostUser(
            name=str(os.geteuid()),
            uid=os.geteuid(),
            gid=os.getegid(),
            groups=tuple(os.getgroups()),
            home="/",
            shell=_usable_shell(""),
        )


def _usable_shell(shell: str) -> str:
    if Path(shell).name not in _NO_LOGIN and shutil.which(shell) is not None:
        return shell
    return next((candidate for candidate in _BASH_PATHS if Path(candidate).exists()), _FALLBACK_SHELL)


def _refuse_if_guarding_credentials(settings: AccessSettings, refused: str) -> None:
    """Refuse if this host keeps a Ceph key or BMC passwords from operators. `refused` describes the action."""
    if settings.guards_ceph_key:
        why = f"this storage agent keeps the key of its Ceph cluster from operators, so it refuses {refused}"
        raise refuse_tunnel(TunnelReason.NOT_ALLOWED, f"{why}: log in to the machine itself")
    if settings.guards_bmc_passwords:
        why = f"this site agent keeps the passwords of BMCs from operators, so it refuses {refused}"
        raise _not_allowed(why, "set `reveal_bmc_passwords = true`", table="boot")


def _not_allowed(why: str, fix: str, *, table: str = "access") -> Refused:
    message = f"{why}. Its owner can change that: {fix} in [{table}] of bcd's configuration, then reload bcd"
    return refuse_tunnel(TunnelReason.NOT_ALLOWED, message)
