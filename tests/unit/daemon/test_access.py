"""What the host's owner allows: users, operations, addresses."""

from __future__ import annotations

import os
import pwd
from dataclasses import replace

import pytest

from bettercompute.daemon import access
from bettercompute.daemon.access import (
    AccessSettings,
    base_environment,
    check_op,
    check_tcp,
    parse_tcp_rule,
    user_for,
)
from bettercompute.daemon.login.host_files import LoginSettings
from bettercompute.errors import Refused

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root becomes another user")


def refusal(act) -> str:
    with pytest.raises(Refused) as caught:
        act()
    assert caught.value.reason == "not-allowed"
    return caught.value.message


def test_nobody_is_root_as_it_comes() -> None:
    message = refusal(lambda: user_for(AccessSettings(), root=True))
    assert "set `root = true` in [access] of bcd's configuration" in message


@as_root
def test_without_bcd_run_the_ordinary_user_is_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(access, "ORDINARY_USER", "no-such-user")
    user = user_for(AccessSettings(user="no-such-user"), root=False)
    assert (user.name, user.uid) == ("nobody", pwd.getpwnam("nobody").pw_uid)
    assert user.shell in {"/bin/bash", "/bin/sh"}  # not nologin


@as_root
def test_a_user_that_was_named_and_does_not_exist_is_no_other_one() -> None:
    assert "'no-such-user' does not exist" in refusal(lambda: user_for(AccessSettings(user="no-such-user"), root=False))


@as_root
def test_root_is_root_where_it_is_allowed() -> None:
    assert user_for(AccessSettings(root=True), root=True).uid == 0
    assert user_for(AccessSettings(user="root"), root=False).uid == 0


def test_a_daemon_that_is_not_root_runs_all_as_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 54321)
    user = user_for(AccessSettings(), root=False)
    assert (user.name, user.uid, user.home) == ("54321", 54321, "/")
    assert user_for(AccessSettings(root=True), root=True) == user


def test_the_environment_is_that_of_a_login() -> None:
    user = user_for(AccessSettings(user="root"), root=False)
    environment = base_environment(user, {"TERM": "xterm"})
    assert environment.keys() == {"PATH", "HOME", "SHELL", "USER", "LOGNAME", "TERM", *user.login.environment}
    assert environment["HOME"] == user.home


def test_the_path_has_no_relative_folder() -> None:
    login = LoginSettings(environment={"PATH": "$PATH:.::/opt/cuda/bin:~/bin"})
    user = replace(user_for(AccessSettings(user="root"), root=False), login=login)
    assert base_environment(user, {})["PATH"].startswith("/opt/cuda/bin:/usr/local/sbin:")


def test_an_operation_that_is_off_says_how_to_allow_it() -> None:
    check_op(AccessSettings(), "exec")
    assert "allows script, not exec" in refusal(lambda: check_op(AccessSettings(ops=("script",)), "exec"))
    assert "allows nothing, not exec" in refusal(lambda: check_op(AccessSettings(ops=()), "exec"))


@pytest.mark.parametrize(
    ("rule", "address", "port", "allowed"),
    [
        ("127.0.0.1:*", "127.0.0.1", 5432, True),
        ("127.0.0.1:*", "::ffff:127.0.0.1", 5432, True),
        ("127.0.0.1:*", "127.0.0.2", 5432, False),
        ("[::1]:*", "::1", 1, True),
        ("::1:80", "::1", 80, True),
        ("10.0.0.0/8:5432", "10.1.2.3", 5432, True),
        ("10.0.0.0/8:5432", "10.1.2.3", 5433, False),
        ("[fd00::]/8:443", "fd00::5", 443, True),
        ("[fe80::]/10:443", "fe80::1%eth0", 443, True),
    ],
)
def test_addresses(rule: str, address: str, port: int, allowed: bool) -> None:
    settings = AccessSettings(tcp=(parse_tcp_rule(rule),))
    if allowed:
        check_tcp(settings, address, port)
    else:
        assert "to `tcp`" in refusal(lambda: check_tcp(settings, address, port))


@pytest.mark.parametrize(
    "text", ["", "127.0.0.1", "127.0.0.1:", "127.0.0.1:0", "127.0.0.1:65536", "db:5432", ":22", "*:22"]
)
def test_what_is_no_rule(text: str) -> None:
    with pytest.raises(ValueError):
        parse_tcp_rule(text)
