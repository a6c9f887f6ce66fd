"""Every call that self-service allows. A new route or field for customers gets its place here.

A function takes the game and returns the values of the route's placeholders and a body. It may ask for what will be
refused, and raises `IndexError` if the customer has nothing to make the call with.
"""

from bettercompute.models.times import rfc3339
from tests.instances.shop import DAY_MS, GIB, HOUR_MS
from tests.unit.cli.ssh_key_samples import KEY

READS = """
GET fleet nodes node-table events kinds commands rollouts capacity networks me sessions usage instance-table images
GET images/{name} instances instances/{id} instances/{id}/tunnel instances/{id}/timeline instances/{id}/metrics
GET instances/{id}/activity outages
GET instances/{id}/workflows instances/{id}/workflows/{id} bookings bookings/{id} booking-usage booking-table
GET private-networks private-networks/{name} addresses addresses/{name} account plans plans/{name} prices ledger
GET ledger/costs api-tokens api-tokens/{name} servers servers/{name} servers/{name}/requests/{id}
GET operations/{id} reverse-dns reverse-dns/{address} booking-sites bookings/{id}/cluster
GET locations quotes/order quotes/address quotes/private-network instances/{id}/quote
GET quotes/booking bookings/{id}/quote servers/{name}/quote
GET ssh-keys ssh-keys/{name} spread-groups spread-groups/{name}
GET firewalls firewalls/{name} routers routers/{name} reserved-addresses reserved-addresses/{id} address-pools
GET volumes volumes/{name} quotes/volume instances/{id}/traffic
"""
NOT_PLAYED = {
    "POST sessions": "a session has the rights of its token",
    "DELETE sessions/{id}": "it only takes rights away",
    "POST account/clouds-yaml": "its token is made as by POST api-tokens",
    "DELETE api-tokens/{name}": "it only takes rights away",
    "WS instances/{id}/tunnel": "what is typed into a guest changes nothing outside it",
    "POST servers/{name}/power": "a rented server costs the same whether it is on or off",
    **dict.fromkeys(
        ("POST spread-groups", "DELETE spread-groups/{name}"),
        "a group is free; tests/instances/test_spread_groups.py has its limits",
    ),
    "POST firewall-previews": "it only reads",
    "POST servers/{name}/console": "it only reads",
    **dict.fromkeys(
        ("POST bookings/{id}/cluster", "DELETE bookings/{id}/cluster"),
        "the played GPU node runs no guests; tests/instances/test_clusters.py has their quotas and bills",
    ),
}
FIELDS_NOT_PLAYED = {
    **dict.fromkeys(("ssh_keys", "user_data", "hostname", "password", "ssh_password"), "only the guest reads it"),
    "ssh_key_names": "the same; tests/instances/test_ssh_keys.py orders with them",
    "user": "the played hosts have no guest agent; tests/instances/test_passwords.py has its limit",
    **dict.fromkeys(("role", "ttl_ms"), "it only takes rights away"),
    "owner": "tests/instances/test_owners.py gives every route another owner",
    "booking_id": "the played GPU node runs no guests; tests/instances/test_booking_site.py has those",
    "freeze": "it costs nothing; tests/instances/test_guest_agents.py sets it",
    "spread_group": "it only narrows the choice of hosts",
    "model": "the played GPUs have one model",
}
CALLS = {}
SUBNET = "10.201.0.0/24"
NOTES = {"title": "x" * 255, "labels": {"env": "prod"}}


def call(route, weight=1):
    def register(function):
        CALLS[route, function.__name__] = function, weight
        return function

    return register


def some(game, **fields):
    """Return about a third of the fields, whose values are functions."""
    chosen = {}
    for name, value in fields.items():
        if game.dice.random() < 1 / 3:
            try:
                chosen[name] = value()
            except IndexError:
                continue
    return chosen


def size(game):
    return game.dice.choice((1, 5, 20, 600)) * GIB


def port(game):
    return f"tcp/{game.dice.randint(22, 25)}"


def network_options(game):
    return some(
        game,
        allow=lambda: [port(game)],
        ssh_host_only=lambda: game.dice.random() < 0.5,
        dhcp=lambda: game.dice.random() < 0.5,
        join=lambda: [game.pick(game.held.networks)["name"]],
        publish=lambda: [port(game)],
    )


def image(game):
    return game.pick(["demo", "other", *(one["name"] for one in game.held.backups)])


def other_notes(game):
    return {"title": game.pick(["", "Shop"]), "set": {"team": "x" * 255}, "remove": ["env"], "replace": True}


@call("PATCH instances/{id}/labels")
def label_instance(game):
    return [game.instance().instance_id], other_notes(game)


@call("PATCH images/{name}/labels")
def label_backup(game):
    return [game.pick(game.held.backups)["name"]], other_notes(game)


@call("PATCH private-networks/{name}/labels")
def label_network(game):
    return [game.pick(game.held.networks)["name"]], other_notes(game)


@call("POST ssh-keys")
def save_key(game):
    return [], {"name": "laptop", "public_key": KEY}


@call("DELETE ssh-keys/{name}")
def remove_key(game):
    return ["laptop"], None


def switches(game):
    return some(game, backups=lambda: game.dice.random() < 0.7, delete_protection=lambda: game.dice.random() < 0.2)


@call("POST instances")
def create_in_location(game):
    return [], {"name": game.new_name(), "image": "demo", "plan": "capped", "site": "default"} | switches(game)


@call("PATCH instances/{id}", 3)
def switch(game):
    asked = switches(game)
    return [game.instance().instance_id], asked | some(game, delete_backups=lambda: asked.get("backups") is False)


@call("POST instances", 8)
def create(game):
    order = {"name": game.new_name(), "image": image(game), "plan": game.plan()}
    return [], order | NOTES | network_options(game) | some(game, volumes=lambda: [size(game)], root_only=lambda: True)


def guest_options(game):
    return some(
        game,
        timezone=lambda: game.pick(["UTC", "Asia/Tokyo"]),
        nested=lambda: game.dice.random() < 0.5,
        secure_boot=lambda: game.dice.random() < 0.5,
        tpm=lambda: game.dice.random() < 0.5,
        devices=lambda: game.pick(["virtio", "compatible"]),
    )


@call("POST instances")
def install(game):
    order = {"name": game.new_name(), "isos": ["installer"], "plan": game.plan()} | guest_options(game)
    return [], order | ({"new_tpm": True} if order.get("tpm") else {})


@call("POST instances/{id}/rebuild")
def install_again(game):
    return [game.instance().instance_id], {"isos": ["installer"]} | guest_options(game)


@call("PATCH instances/{id}")
def change_devices(game):
    more = some(game, isos=lambda: ["", "installer"], new_tpm=lambda: True, new_variables=lambda: True)
    return [game.instance().instance_id], {"restart": True} | guest_options(game) | more


@call("POST instances/{id}/media")
def change_media(game):
    return [game.instance().instance_id], {"isos": game.pick([[], ["installer"]]), "restart": True}


@call("POST instances/{id}/rules")
def set_rules(game):
    return [game.instance().instance_id], {"allow": game.pick([[], [port(game)]])}


@call("POST instances/{id}/start")
@call("POST instances/{id}/restart")
def boot_iso(game):
    return [game.instance().instance_id], {"boot_iso": "installer"}


@call("DELETE instances/{id}", 3)
def delete(game):
    return [game.instance().instance_id], None


@call("PATCH instances/{id}", 8)
def change_plan(game):
    entry = game.instance()
    plan = game.pick([entry.plan, game.plan(), game.plan()])
    options = some(game, start=lambda: True, keep_disk=lambda: True)
    return [entry.instance_id], {"plan": plan, "restart": True, **options}


@call("PATCH instances/{id}", 5)
def change_volumes(game):
    entry = game.instance()
    return [entry.instance_id], {"restart": True} | some(
        game,
        add_volumes=lambda: [size(game)],
        grow_volumes=lambda: {game.pick(entry.volumes).volume_id: size(game)},
        remove_volumes=lambda: [game.pick(entry.volumes).volume_id],
    )


@call("PATCH instances/{id}")
def add_volume(game):
    return [game.instance().instance_id], {"add_volumes": [GIB], "restart": True}


@call("PATCH instances/{id}")
def alter_volume(game):
    entry = game.instance(lambda entry: entry.volumes)
    key = game.pick(entry.volumes).volume_id
    return [entry.instance_id], game.pick(
        [{"grow_volumes": {key: 5 * GIB}, "restart_if_needed": True}, {"remove_volumes": [key]}]
    )


@call("PATCH instances/{id}", 3)
def change_network(game):
    less = some(game, leave=lambda: [game.pick(game.held.networks)["name"]], unpublish=lambda: [port(game)])
    return [game.instance().instance_id], {"restart": True} | network_options(game) | less


@call("PATCH instances/{id}")
def join_network(game):
    options = game.pick(["", "+filtered", "+unfiltered", "+filtered+10.0.0.0/8"])
    return [game.instance().instance_id], {"join": [private_address(game) + options], "restart": True}


@call("PATCH instances/{id}")
def leave_network(game):
    entry = game.instance(lambda entry: entry.private_cards)
    return [entry.instance_id], {"leave": [entry.private_cards[0].name], "restart": True}


@call("POST instances/{id}/start", 2)
@call("POST instances/{id}/password")
def plainly(game):
    return [game.instance().instance_id], None


@call("POST instances/{id}/stop")
@call("POST instances/{id}/restart")
def stop(game):
    return [game.instance().instance_id], some(game, force=lambda: True)


@call("POST instances/{id}/rescue")
def rescue(game):
    entry = game.instance()
    return [entry.instance_id], {"off": True} if entry.rescue_image.name else {"image": "other"}


@call("POST instances/{id}/rebuild", 2)
def rebuild(game):
    return [game.instance().instance_id], {"image": image(game)}


@call("POST instances/{id}/rebuild", 2)
def restore(game):
    backup = game.pick(game.held.backups)["name"]
    return [game.instance().instance_id], {"image": backup, "volumes": True, **some(game, erase_first=lambda: True)}


@call("POST instances/{id}/rebuild/cancel", 2)
def cancel_rebuild(game):
    return [game.instance(lambda entry: entry.rebuilding).instance_id], None


@call("POST instances/{id}/snapshots", 3)
def snapshot(game):
    return [game.instance().instance_id], {"name": game.new_name()}


@call("DELETE instances/{id}/snapshots/{name}")
def remove_snapshot(game):
    entry = game.instance(lambda entry: entry.snapshots)
    return [entry.instance_id, game.pick(entry.snapshots).name], None


@call("POST instances/{id}/revert")
def revert(game):
    entry = game.instance(lambda entry: entry.snapshots)
    return [entry.instance_id], {"snapshot": game.pick(entry.snapshots).name}


@call("POST instances/{id}/revert/cancel", 2)
def cancel_revert(game):
    return [game.instance(lambda entry: entry.revert_to_ms).instance_id], None


@call("POST instances/{id}/backup", 3)
def back_up(game):
    instance, more = game.instance(), some(game, keep=lambda: game.dice.randint(1, 2))
    return [instance.instance_id], NOTES | (more or {"root_only": True})


@call("POST instances/{id}/backup/cancel")
def cancel_backup(game):
    return [game.instance().instance_id], None


@call("DELETE images/{name}")
def remove_backup(game):
    return [game.pick(game.held.backups)["name"]], None


def pooled(game):
    return game.instance(lambda entry: entry.pool.name).instance_id


def volume(game, **wanted):
    """Return a volume's name. Mostly it is one with the wanted values."""
    fitting = [one for one in game.held.volumes if wanted.items() <= dict(one).items()]
    return game.pick(fitting if fitting and game.dice.random() < 0.8 else game.held.volumes)["name"]


@call("POST instances", 2)
def create_in_pool(game):
    return [], {"name": game.new_name(), "image": game.pick(["demo", image(game)]), "plan": "pooled"}


@call("POST instances")
def create_with_boot_disk(game):
    return [], {"name": game.new_name(), "image": "demo", "plan": game.plan(), "boot_disk_bytes": size(game)}


@call("POST instances")
def create_with_volume(game):
    which = some(game, volume=lambda: volume(game, is_attached=False)) or {"size_bytes": 2 * GIB}
    which |= {name: game.dice.random() < 0.5 for name in ("boot", "delete_with_instance")}
    return [], {"name": game.new_name(), "image": "demo", "plan": "pooled", "attach": [which]}


@call("POST volumes")
def create_bootable(game):
    return [], {"name": game.new_name(), "size_bytes": 2 * GIB, "image": "demo"}


@call("POST volumes", 3)
def create_volume(game):
    """They are small, because they outlive instances and would soon leave those no quota."""
    order = {"name": game.new_name(), "size_bytes": game.pick([1, 1, 2, 3, 600]) * GIB}
    return [], order | NOTES | (some(game, instance=lambda: pooled(game)) or some(game, plan=game.plan))


@call("POST volumes")
def create_attached(game):
    return [], {"name": game.new_name(), "size_bytes": GIB, "instance": pooled(game)}


@call("POST volumes/{name}/attach", 3)
def attach_volume(game):
    return [volume(game, is_attached=False)], {"instance": pooled(game)}


@call("POST volumes/{name}/detach", 2)
def detach_volume(game):
    return [volume(game, is_attached=True)], None


@call("POST volumes/{name}/grow")
def grow_volume(game):
    return [volume(game)], {"size_bytes": game.pick([3, 4, 8, 600]) * GIB}


@call("PATCH volumes/{name}/labels")
def label_volume(game):
    return [volume(game)], other_notes(game)


@call("DELETE volumes/{name}", 2)
def delete_volume(game):
    return [volume(game, is_attached=False)], None


@call("POST private-networks")
def add_network(game):
    start = f"10.{game.dice.randint(1, 200)}.0"
    subnet = {"range": f"{start}.0/24", "nameservers": ["192.0.2.53"], "allocation_pools": [f"{start}.10-{start}.19"]}
    return [], {"name": game.new_name(), "filtered": game.chance(0.5), "gateway": "default"} | subnet | NOTES


@call("PATCH private-networks/{name}")
def set_range(game):
    more = game.pick([{"range": ""}, *({name: SUBNET} for name in ("range", "add_range", "remove_range", "subnet"))])
    return [game.pick(game.held.networks)["name"]], {
        "nameservers": [],
        "allocation_pools": [],
        "gateway": "none",
    } | more


@call("DELETE private-networks/{name}")
def remove_network(game):
    return [game.pick(game.held.networks)["name"]], None


def private_address(game):
    """Return what `join` takes: a network, or one of its reserved addresses."""
    return game.pick([*game.held.networks, *game.held.reservations])["name"]


@call("POST instances", 2)
def create_private_only(game):
    """A plan's public address is then neither held nor billed, and must not come back for free."""
    order = {"name": game.new_name(), "image": "demo", "plan": game.pick(["public", game.plan()])}
    order |= some(game, for_addresses=lambda: [game.pick(game.held.addresses)["name"]])
    return [], order | {"private_only": True, "join": [private_address(game)]}


def routing(game):
    return {"network": game.pick(["", *(one["name"] for one in game.held.networks)]), "nat": game.chance(0.8)}


@call("POST routers")
def add_router(game):
    return [], {"name": game.new_name()} | routing(game) | NOTES


@call("PATCH routers/{name}", 2)
def change_router(game):
    return [game.pick(game.held.routers)["name"]], routing(game) | other_notes(game) | some(game, subnet=lambda: SUBNET)


@call("DELETE routers/{name}")
def remove_router(game):
    return [game.pick(game.held.routers)["name"]], None


def some_firewalls(game):
    return some(game, firewalls=lambda: [game.pick(game.held.firewalls)["name"]])


@call("POST reserved-addresses")
def reserve(game):
    return [], {
        "network": game.pick(game.held.networks)["name"],
        "address": game.pick(["", "", SUBNET]),
    } | some_firewalls(game) | NOTES


@call("PATCH reserved-addresses/{id}")
def change_reservation(game):
    return [game.pick(game.held.reservations)["reservation_id"]], some_firewalls(game) | other_notes(game)


@call("DELETE reserved-addresses/{id}")
def remove_reservation(game):
    return [game.pick(game.held.reservations)["reservation_id"]], None


@call("POST firewalls")
def add_firewall(game):
    return [], {"name": game.new_name(), "title": "X", "description": "x", "rules": [{"rule": port(game)}]}


@call("PATCH firewalls/{name}")
def change_firewall(game):
    firewall = game.pick(game.held.firewalls)
    rules = [{"rule": text} for text in (*firewall["rules"], port(game), "out:tcp")]
    changes = {"rules": rules, "add_rules": [{"rule": "all"}], "remove_rules": firewall["rules"][:1]}
    changes |= {"title": "Y", "only_new": False, "labels": {"a": "b"}}
    return [firewall["name"]], changes | {"name": game.new_name(), "description": "y", "dry_run": False}


@call("PATCH firewalls/{name}")
def name_source(game):
    firewall, source = (game.pick(game.held.firewalls)["name"] for _ in range(2))
    return [firewall], {"add_rules": [{"rule": f"{game.pick(['', 'out:'])}{port(game)}@firewall:{source}"}]}


@call("DELETE firewalls/{name}")
def remove_firewall(game):
    return [game.pick(game.held.firewalls)["name"]], None


@call("POST instances")
def create_behind_firewall(game):
    firewalls = [game.pick(game.held.firewalls)["name"]]
    return [], {"name": game.new_name(), "image": "demo", "plan": game.plan(), "firewalls": firewalls}


@call("PATCH instances/{id}")
def attach_firewall(game):
    return [game.instance().instance_id], {"firewalls": game.pick([[], [game.pick(game.held.firewalls)["name"]]])}


@call("PATCH instances/{id}")
def add_and_remove_firewalls(game):
    added = [game.pick(game.held.firewalls)["name"]]
    return [game.instance().instance_id], {"add_firewalls": added, "remove_firewalls": []}


@call("POST addresses", 2)
def add_address(game):
    return [], {
        "name": game.new_name(),
        "network": "public",
        "version": game.pick([4, 6]),
        "nat": game.chance(0.3),
        **some(game, for_instance=lambda: game.instance().instance_id),
    } | NOTES


@call("PATCH addresses/{name}/labels")
def label_address(game):
    return [game.pick(game.held.addresses)["name"]], other_notes(game)


@call("POST addresses/{name}/assign", 2)
def assign(game):
    target = {"instance": game.instance().instance_id, **some(game, force=lambda: True, nat=lambda: game.chance(0.7))}
    return [game.pick(game.held.addresses)["name"]], target


@call("POST addresses/{name}/unassign")
@call("DELETE addresses/{name}")
def give_up_address(game):
    return [game.pick(game.held.addresses)["name"]], None


def public_address(game):
    own = [text for entry in game.held.entries for text in entry.networks[0].addresses]
    return game.pick([*own, *(one["prefix"] for one in game.held.addresses)]).partition("/")[0]


@call("PUT reverse-dns/{address}")
def name_address(game):
    return [public_address(game)], {"name": f"{game.new_name()}.example.com"}


@call("DELETE reverse-dns/{address}")
def remove_name(game):
    return [public_address(game)], None


@call("POST bookings", 2)
def book(game):
    start_ms = game.now_ms + game.pick([0, 0, HOUR_MS, 20 * DAY_MS, 3000 * DAY_MS])
    length_ms = game.pick([60_000, 5 * HOUR_MS, 3 * DAY_MS, 300 * DAY_MS])
    end = game.pick([{"duration_ms": length_ms}, {"ends_at": rfc3339(start_ms + length_ms)}])
    end |= some(game, site=lambda: "default")
    return [], {"gpus": game.dice.randint(1, 3), "starts_at": rfc3339(start_ms), **end, **some(game, nodes=lambda: 1)}


@call("POST bookings/{id}/extend")
def extend(game):
    booking = game.pick(game.held.bookings)
    ends_at_ms = booking["end_ms"] + game.pick([HOUR_MS, 60 * DAY_MS])
    return [booking["booking_id"]], {"ends_at": rfc3339(ends_at_ms)}


@call("POST bookings/{id}/end")
def end_booking(game):
    return [game.pick(game.held.bookings)["booking_id"]], None


@call("POST api-tokens")
def new_token(game):
    """The game goes on with it."""
    return [], {"name": game.new_name(), "role": "operator", "self_service": True}
