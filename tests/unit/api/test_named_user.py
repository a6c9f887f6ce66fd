"""`--user`: what the command line and the API take, and which daemon gets it."""

from __future__ import annotations

import os
import pwd

import pytest

from bettercompute.cli import script_payload
from bettercompute.cli.user_option import choose_user
from bettercompute.daemon.access import AccessSettings, user_for
from bettercompute.errors import Refused
from bettercompute.protocol import capabilities
from bettercompute.protocol.kinds import KINDS
from bettercompute.protocol.tunnel_requests import ExecRequest, parse_request, request_fields
from bettercompute.services.commands import payloads
from bettercompute.session.gateway.dispatch import kinds_lacking


def test_the_user_root_is_the_option_root():
    assert choose_user("root", root=False) == choose_user(None, root=True) == (True, "")
    assert choose_user("CORP\\ann", root=False) == (False, "CORP\\ann")


@pytest.mark.parametrize(("name", "root"), [("", False), ("-l", False), ("a\n", False), ("postgres", True)])
def test_what_names_no_single_user(name, root):
    with pytest.raises(Refused, match="--user"):
        choose_user(name, root=root)


@pytest.mark.parametrize(("kind", "user"), [("script.run", "ann"), ("script.root", "ann"), ("script.user", "")])
def test_only_one_kind_has_a_user(kind, user):
    with pytest.raises(Refused, match=r"takes no user|takes the name of an account"):
        payloads.read(KINDS[kind], {"argv": ["id"], "user": user})


def test_a_daemon_that_would_ignore_the_user_is_not_sent_the_script():
    assert {"script.run", "script.user"} & kinds_lacking([capabilities.SCRIPT]) == {"script.user"}


def test_a_ticket_has_the_field_only_when_it_names_a_user():
    assert "user" not in request_fields(ExecRequest())
    assert parse_request(request_fields(ExecRequest(user="ann"))).user == "ann"


def test_a_review_shows_the_user():
    assert script_payload.describe({"argv": ["id"], "user": "ann"}) == {"user": "ann", "program": "id"}


def test_a_daemon_that_is_not_root_never_takes_its_own_account_for_another(monkeypatch):
    settings = AccessSettings(users=("nobody",))
    monkeypatch.setattr(os, "geteuid", lambda: 54321)
    with pytest.raises(Refused, match="cannot become 'nobody'"):
        user_for(settings, root=False, name="nobody")
    monkeypatch.setattr(os, "geteuid", lambda: pwd.getpwnam("nobody").pw_uid)
    assert user_for(settings, root=False, name="nobody").name == "nobody"
