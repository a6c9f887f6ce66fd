"""Whatever a self-service customer calls, it keeps to its quotas and its provider's settings, and pays in full."""

import pytest

from bettercompute.api import self_service
from bettercompute.api.auth import Customers
from tests.instances.every_route import listed, routes_for
from tests.instances.greedy.calls import CALLS, FIELDS_NOT_PLAYED, NOT_PLAYED, READS
from tests.instances.greedy.game import check_bill, game  # noqa: F401 - a fixture
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_gpus import gpus  # noqa: F401 - a fixture
from tests.seeds import seeds

# ruff: noqa: F811 - fixtures

STEPS = 120
SEEDS = seeds(30, in_every_run=[1])
THEMES = {
    "networks": "add_network add_firewall name_source reserve create_private_only add_router add_address assign "
    "join_network leave_network set_range change_router remove_reservation attach_firewall change_firewall "
    "give_up_address",
    "disks": "create_bootable create_with_volume create_with_boot_disk back_up create_in_pool restore rebuild "
    "grow_volume attach_volume detach_volume delete_volume remove_backup snapshot revert",
}


def _preparation(key):
    """Return the calls that make a rare one likely to succeed."""
    routes = {
        "POST instances/{id}/rebuild": ["backup"],
        "POST instances/{id}/rebuild/cancel": ["rebuild"],
        "POST instances/{id}/revert/cancel": ["snapshots", "revert"],
        "POST instances/{id}/revert": ["snapshots"],
        "POST instances/{id}/backup/cancel": ["backup"],
        "POST instances/{id}/start": ["stop"],
        "DELETE images/{name}": ["backup"],
        "PATCH images/{name}/labels": ["backup"],
    }
    functions = {
        "create": ["delete", "add_network"],
        "install": ["delete"],
        "create_in_location": ["delete"],
        "create_in_pool": ["delete"],
        "create_with_boot_disk": ["delete"],
        "create_with_volume": ["delete"],
        "create_private_only": ["delete", "add_network", "add_address"],
        "change_router": ["add_router"],
        "remove_router": ["add_router"],
        "change_reservation": ["reserve"],
        "remove_reservation": ["reserve"],
        "attach_volume": ["detach_volume"],
        "remove_key": ["save_key"],
        "label_network": ["add_network"],
        "create_behind_firewall": ["delete", "add_firewall"],
        "add_and_remove_firewalls": ["add_firewall"],
        "alter_volume": ["add_volume"],
        "assign": ["add_address"],
        "rescue": ["rescue"],
        "remove_firewall": ["add_firewall"],
        "change_network": ["add_network"],
        "leave_network": ["add_network", "join_network"],
    }
    earlier = [one for last in routes.get(key[0], ()) for one in CALLS if one[0] == f"POST instances/{{id}}/{last}"]
    return earlier + [one for name in functions.get(key[1], ()) for one in CALLS if one[1] == name]


@pytest.mark.parametrize("seed", [0])
async def test_every_route_and_field_of_self_service_is_played(game):
    routes = {name: route for name, _, route in routes_for(game.shop.app, Customers.ALL, Customers.SELF_SERVICE)}
    assert routes.keys() == listed(READS) | NOT_PLAYED.keys() | {route for route, _ in CALLS}
    fields = game.wanted = {
        (name, field)
        for name, _ in CALLS
        for field in self_service.FIELDS.get(self_service.body_of(routes[name]), "").split()
        if field not in FIELDS_NOT_PLAYED
    }
    by_name = {key[1]: key for key in CALLS}
    for noun in ("router", "network", "firewall"):
        for verb in ("add", "remove"):  # before they hold each other
            await game.step(by_name[f"{verb}_{noun}"])
    for name in ["create_in_pool", "create_attached", "grow_volume", "detach_volume", "attach_volume", "detach_volume"]:
        await game.step(by_name[name])  # while the quotas are still free
        await game.let_hosts_work()
    for _ in range(30):  # a backup can be cancelled only before its host has worked
        if by_name["cancel_backup"] not in game.succeeded:
            for name in ("back_up", "cancel_backup", "remove_backup"):
                await game.step(by_name[name])
    for _ in range(60):
        missing = [key for key in CALLS if key not in game.succeeded or game.draw_wanted(key)]
        if not missing and fields <= game.fields:
            break
        await game.play(8)
        for key in missing:
            for step in (*_preparation(key), key):
                await game.step(step)
    assert not (never := (CALLS.keys() - game.succeeded) | (fields - game.fields)), f"not played: {never}"
    await check_bill(game)


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_greedy_customer_pays_for_what_it_held_and_sent(game):
    await game.play(STEPS)
    await check_bill(game)


@pytest.mark.parametrize("seed", seeds(10))
@pytest.mark.parametrize("theme", THEMES)
async def test_a_customer_who_keeps_to_one_theme_pays_too(game, theme):
    """Among all calls, the parts of a network, or a boot volume and a restore, would seldom meet."""
    names = [*THEMES[theme].split(), "change_plan", "delete"]
    by_name = {key[1]: key for key in CALLS}
    game.weights = {by_name[name]: 2 for name in names} | {"wait": 3, "send": 1, "limit": 1, "recover": 1}
    for name in names:
        await game.step(by_name[name])
    await game.play(STEPS)
    await check_bill(game)
