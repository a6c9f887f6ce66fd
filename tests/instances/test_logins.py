"""The API states how to log in, through orders, reinstalls, restores and rescues. The test plays the hosts."""

import json
import textwrap

import pytest

from bettercompute.daemon.instances.guest.cloud_init import cidata_files
from bettercompute.daemon.instances.runtime import Seed
from bettercompute.protocol.messages import InstanceSpec
from bettercompute.store import instances
from bettercompute.vms import entries
from bettercompute.vms.guest import logins
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures
from tests.unit.cli.ssh_key_samples import KEY, OTHER, RFC_4716

# ruff: noqa: F811 - fixtures

BY_PASSWORD = {"password": "correct horse", "ssh_password": True}


async def add_alma(shop):
    image = {"name": "alma", "url": "https://images.invalid/alma", "sha256": "b" * 64, "format": "raw"}
    await shop.ask("POST", "images", image | {"default_user": "alma"})


async def act(shop, verb, **body):
    return await shop.ask("POST", f"instances/web/{verb}", body, who="acme")


async def installed_keys(shop, instance_id):
    entry = (await instances.get(shop.database, instance_id)).entry
    return json.loads(cidata_files(entry, Seed())["meta-data"])["public-keys"]


async def test_the_login_of_a_reinstall_replaces_the_old_one(shop):
    await add_alma(shop)
    web = await shop.order("web", image="alma", ssh_keys=[KEY], password="correct horse")
    login = (await shop.ask("GET", "instances/web", who="acme"))["login"]
    assert (login["user"], login["key_user"], login["password_user"]) == ("alma", "alma", "root")
    assert "only on the console" in login["text"]

    login = (await act(shop, "rebuild", ssh_keys=[], **BY_PASSWORD))["login"]
    assert (login["user"], login["key_user"], await installed_keys(shop, web)) == ("root", "", [])
    assert (await act(shop, "rebuild"))["ssh_password"], "nothing was chosen"
    await act(shop, "rebuild", ssh_keys=[OTHER])
    reset = await act(shop, "password")
    assert (reset["login"]["user"], reset["ssh_password"], await installed_keys(shop, web)) == ("alma", False, [OTHER])


async def test_a_restored_system_has_the_password_of_its_backup(shop):
    await shop.order("web", title="Web Server", **BY_PASSWORD)
    await shop.ask("POST", "instances/web/backup", {"name": "saved", "over_quota": True})
    await shop.work()
    assert (await shop.ask("GET", "images/saved", who="acme"))["backup_of_title"] == "Web Server"
    login = (await act(shop, "rebuild", image="saved"))["login"]
    assert login["user"] == "root"
    assert "passwords of its backup" in login["text"]


async def test_a_template_may_bring_keys_but_is_not_called_a_restore(shop):
    await shop.order("first", ssh_keys=[KEY])
    await shop.ask("POST", "instances/first/backup", {"name": "saved", "over_quota": True})
    await shop.work()
    await shop.ask("POST", "images/saved/publish", {"name": "golden", "owner": "acme"})
    await shop.order("web", image="golden")
    login = (await shop.ask("GET", "instances/web", who="acme"))["login"]
    assert (login["console_only"], "restored" in login["text"]) == (False, False)


async def test_only_the_rescue_system_gets_the_keys_of_a_rescue(shop):
    await add_alma(shop)
    web = await shop.order("web", ssh_keys=[KEY])
    await shop.ask("POST", "ssh-keys", {"name": "new", "public_key": OTHER}, who="acme")
    for verb, body in (("rescue", {"off": True}), ("rescue", {"image": "alma"}), ("rebuild", {})):
        assert (await act(shop, "rescue", image="alma", ssh_key_names=["new"]))["login"]["user"] == "alma"
        assert await installed_keys(shop, web) == [OTHER]
        await act(shop, verb, **body)
        assert await installed_keys(shop, web) == [KEY]


async def test_an_order_takes_each_key_that_can_be_saved(shop):
    texts = [RFC_4716, "\r\n".join(textwrap.wrap(OTHER, 40))]
    saved = [(await shop.ask("POST", "ssh-keys", {"public_key": text}, who="acme"))["public_key"] for text in texts]
    web = await shop.order("web", ssh_keys=texts)
    assert await installed_keys(shop, web) == saved

    of_earlier_release = (await instances.get(shop.database, web)).entry
    of_earlier_release.ssh_authorized_keys.append(f"example.com {KEY}")
    entries.check_own_fields(of_earlier_release)


@pytest.mark.parametrize("fields", [{}, {"user_data_ref": "a"}, {"ssh_password": True}, {"ssh_authorized_keys": ["a"]}])
def test_only_the_console_is_offered_if_nothing_opens_ssh(fields):
    assert logins.of_instance(InstanceSpec(**fields), image_user="alma").console_only == (not fields)


def published(guest_port):
    return {"ports": [{"protocol": "tcp", "guest_port": guest_port, "address": "192.0.2.1", "port": 20000}]}


@pytest.mark.parametrize(
    ("fields", "image_user", "command"),
    [
        ({}, "alma", ""),
        (published(22), "alma", "ssh -p 20000 alma@192.0.2.1"),
        (published(22), "$(id)", "ssh -p 20000 USER@192.0.2.1"),
        (published(22) | {"from_iso": True}, "alma", "ssh -p 20000 USER@192.0.2.1"),
        (published(22) | {"os": "windows", "rescue_image": {"name": "alma"}}, "alma", "ssh -p 20000 alma@192.0.2.1"),
        (published(3389) | {"os": "windows"}, "", "192.0.2.1:20000"),
        ({"floating_addresses": [{"prefix": "192.0.2.9/32"}]}, "alma", "ssh alma@192.0.2.9"),
        ({"floating_addresses": [{"prefix": "2001:db8::/64"}], "os": "windows"}, "", "[2001:db8::1]"),
    ],
)
def test_the_command_leads_to_the_guest(fields, image_user, command):
    entry = InstanceSpec(ssh_authorized_keys=[KEY], **fields)
    assert logins.of_instance(entry, image_user=image_user).command == command
