"""`better-compute customers` and `better-compute account`."""

from __future__ import annotations

from collections.abc import Mapping
from operator import itemgetter
from typing import Annotated, Any

import typer

from bettercompute.billing.quotas import DEFAULTS, show, word_for
from bettercompute.cli import links, output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.confirmation import Yes, confirm, should_prompt
from bettercompute.cli.customers import ledger
from bettercompute.cli.durations import parse_duration_ms
from bettercompute.cli.instances import options
from bettercompute.cli.instances.changes import remove_each
from bettercompute.cli.instances.options import NoWait, Wait, drop_unset_fields, split_comma_values
from bettercompute.cli.options import Api, Csv, Json, Why, Wide
from bettercompute.cli.tables import Column
from bettercompute.cli.times import dated
from bettercompute.cli.waiting import deadline, poll_until, sleep_until_operation_ends
from bettercompute.text.quantities import format_duration
from bettercompute.text.quoting import shown

__all__ = ["account_app", "app"]

app = typer.Typer(no_args_is_help=True, help="Customers, their quotas and suspensions.")
account_app = typer.Typer(no_args_is_help=True, help="For a customer: your quotas, and your cost so far.")

_QUOTA_BY_WORD = {word_for(name): name for name in DEFAULTS}

_Name = Annotated[str, typer.Argument(help="The customer's name, as given to --owner.")]
_Plans = Annotated[
    list[str] | None,
    typer.Option("--plans", "--plan", metavar="PLANS", help="The plans that it may order itself: a,b or none."),
]
_Quota = Annotated[
    list[str] | None,
    typer.Option("--quota", metavar="NAME=LIMIT", help=f"For {', '.join(_QUOTA_BY_WORD)}. A limit may be `unlimited`."),
]
_Title = Annotated[str | None, typer.Option(help="The name by which people know it, such as its company's.")]
_BookAhead = Annotated[
    str | None,
    typer.Option(metavar="DURATION", help="How far ahead it may book GPUs itself, or `unlimited`. Initially 31d."),
]
_BookLength = Annotated[
    str | None,
    typer.Option(metavar="DURATION", help="How long it may book GPUs at a time, or `unlimited`. Initially 92d."),
]
_SpendingLimit = Annotated[
    str | None,
    typer.Option(metavar="AMOUNT", help="The most that a month may cost, or `unlimited`. Then it can order no more."),
]
_SuspendAtLimit = Annotated[
    bool | None,
    typer.Option("--suspend-at-limit/--no-suspend-at-limit", help="Also suspend it at its spending limit."),
]


@app.command()
def add(
    name: _Name,
    plans: _Plans = None,
    quota: _Quota = None,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
    book_ahead: _BookAhead = None,
    book_length: _BookLength = None,
    title: _Title = None,
    spending_limit: _SpendingLimit = None,
    suspend_at_limit: _SuspendAtLimit = None,
) -> None:
    """Add a customer. By default, quotas for instances, sizes and IP addresses are unlimited, and the others are 0.

    \b
    Example:
      better-compute customers add acme --plans small,large --quota instances=10,memory=64GiB,disk=1TiB
    """
    request = _plans_and_limits(plans, quota, ahead=book_ahead, length=book_length)
    request |= drop_unset_fields(
        {"title": title, "spending_limit": spending_limit, "suspend_at_limit": suspend_at_limit}
    )
    customer = ApiClient.from_environment(api).post("/v1/customers", request | {"name": name})
    _show(customer, json=json)
    output.print_warnings(customer)
    if not json:
        output.note(f"next: better-compute customers link {name} (with --self-service, it orders without a shop)")


@app.command("set")
def set_customer(
    name: _Name,
    plans: _Plans = None,
    quota: _Quota = None,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
    book_ahead: _BookAhead = None,
    book_length: _BookLength = None,
    title: _Title = None,
    spending_limit: _SpendingLimit = None,
    suspend_at_limit: _SuspendAtLimit = None,
) -> None:
    """Replace a customer's plans, or change some of its quotas and limits. A lower quota stops nothing.

    \b
    Example:
      better-compute customers set acme --quota gpus=8,backups=20
      better-compute customers set acme --spending-limit 250 --suspend-at-limit
    """
    request = _plans_and_limits(plans, quota, ahead=book_ahead, length=book_length)
    request |= drop_unset_fields(
        {"title": title, "spending_limit": spending_limit, "suspend_at_limit": suspend_at_limit}
    )
    if not request:
        raise typer.BadParameter(
            "nothing to change: give --plans, --quota, --spending-limit, --book-ahead, --book-length or --title"
        )
    customer = ApiClient.from_environment(api).patch(path_of("customers", name), request)
    _show(customer, json=json)
    output.print_warnings(customer)


@app.command("list")
def list_customers(api: Api = None, json: Json = False, wide: Wide = False, csv: Csv = False) -> None:
    """List customers with their resources, and this month's cost of the days already billed."""
    output.check_one_format(json=json, csv=csv)
    found = ApiClient.from_environment(api).pages("/v1/customers")
    if json:
        output.print_json_lines(found)
        return
    # Programs know only the API's states.
    state_of = _state_for_people if output.on_terminal() and not csv else itemgetter("state")
    counts = ("instances", "vcpus", "memory_bytes", "gpus")
    output.print_table(
        [
            "name",
            Column(name="state", state=True),
            *map(word_for, counts),
            "machines",
            Column(name="closed days", title="billed this month"),
            "currency",
            "plans",
            "title",
        ],
        (
            [
                customer["name"],
                state_of(customer),
                *(_quota_usage(customer, name) for name in counts),
                customer["machines"],
                ledger.number(customer["booked_amount"]),
                customer["currency"],
                ",".join(customer["plans"]),
                customer.get("title", ""),
            ]
            for customer in found
        ),
        wide=wide,
        csv=csv,
        empty="no customers: `better-compute customers add` gives an owner a record",
    )


@app.command("show")
def show_customer(name: _Name, api: Api = None, json: Json = False) -> None:
    """Show a customer with its quotas and its cost so far."""
    client = ApiClient.from_environment(api)
    _show_with_cost(client, client.get(path_of("customers", name)), json=json)


@account_app.command("show")
def show_account(api: Api = None, json: Json = False) -> None:
    """Show your quotas, and what this month has cost so far."""
    client = ApiClient.from_environment(api)
    _show_with_cost(client, client.get("/v1/account"), json=json)


@account_app.command("clouds-yaml")
def clouds_yaml(
    name: Annotated[str | None, typer.Option(help="The new token's name. Default: openstack-..., at random.")] = None,
    role: Annotated[str, typer.Option(help="operator, or viewer.")] = "operator",
    ttl: Annotated[
        str | None, typer.Option(metavar="DURATION", help="How long it is valid. Default: as long as your token.")
    ] = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Print a clouds.yaml with a new token, for Terraform, Ansible, Packer and the openstack command.

    \b
    Example:
      better-compute account clouds-yaml --ttl 90d > clouds.yaml
    """
    ttl_ms = None if ttl is None else parse_duration_ms(ttl, option="--ttl")
    client = ApiClient.from_environment(api)
    body = {"name": name, "role": role, "ttl_ms": ttl_ms, "address": links.customer_base_url(client)}
    created = client.post("/v1/account/clouds-yaml", body)
    if json:
        output.print_json(created)
        return
    typer.echo(created["text"], nl=False)
    end = dated(created["api_token"]["expires_at"]) or "it is revoked"
    output.note(
        f"its token {created['api_token']['name']} is valid until {end}; to use it: export OS_CLOUD={created['cloud']}"
    )


@app.command()
def suspend(name: _Name, why: Why = None, wait: Wait = None, api: Api = None, json: Json = False) -> None:
    """Suspend a customer: read-only access, VMs stopped, tunnels closed and backups paused. Billing continues.

    \b
    Example:
      better-compute customers suspend acme --why 'unpaid since March' --wait 2m
    """
    customer = _suspend_or_resume(ApiClient.from_environment(api), name, "suspend", why=why, wait_ms=wait, json=json)
    if customer["bookings"] or customer["machines"]:
        output.note("its bookings and rented machines go on: `bookings end` and `machines power` stop them")


@app.command()
def resume(name: _Name, why: Why = None, wait: Wait = None, api: Api = None, json: Json = False) -> None:
    """Lift a suspension, and start the VMs that it stopped."""
    output.print_warnings(
        _suspend_or_resume(ApiClient.from_environment(api), name, "resume", why=why, wait_ms=wait, json=json)
    )


@app.command()
def terminate(
    name: _Name,
    keep_backups_days: Annotated[int, typer.Option(metavar="DAYS", help="How long its backups are kept.")] = 7,
    why: Why = None,
    yes: Yes = False,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Suspend a customer, delete everything that it holds, and wipe its rented machines. The account stays.

    \b
    Example:
      better-compute customers terminate acme --why 'cancelled' --yes --wait 5m
    """
    if should_prompt(yes=yes):
        confirm(f"This deletes all VMs, volumes, networks, IP addresses and images of {name}, and wipes its machines.")
    client = ApiClient.from_environment(api)
    path = path_of("customers", name)
    customer = client.post(f"{path}/terminate", drop_unset_fields({"why": why, "keep_backups_days": keep_backups_days}))

    def reload_and_check_ended() -> bool:
        nonlocal customer
        customer = client.get(path)
        return not customer["terminating"]

    has_ended = wait is None or poll_until(reload_and_check_ended, bool, until_s=deadline(wait))
    _show(customer, json=json)
    if not has_ended:
        output.fail(f"the termination of {name} is not finished yet; it goes on, as `customers show {name}` tells")


@app.command()
def link(
    name: _Name,
    role: Annotated[str, typer.Option(help="operator, or viewer.")] = "operator",
    self_service: Annotated[bool, typer.Option("--self-service", help="Allow ordering, and show the costs.")] = False,
    ttl: Annotated[str, typer.Option(metavar="DURATION", help="How long the link is valid, up to 1h.")] = "5m",
    api: Api = None,
    json: Json = False,
    person: Annotated[str, typer.Option(metavar="NAME", help="Who signs in, for the audit log and the activity.")] = "",
) -> None:
    """Print a single-use link that signs a customer in to the portal."""
    client = ApiClient.from_environment(api)
    request = {"role": role, "self_service": self_service, "ttl_ms": parse_duration_ms(ttl, option="--ttl")}
    created = client.post(path_of("customers", name, "links"), request | ({"person": person} if person else {}))
    created["url"] = links.customer_base_url(client) + created["path"]
    if json:
        output.print_json(created)
    else:
        output.print_output(created["url"] + "\n")
        output.note(f"it is good once, until {dated(created['expires_at'])}")


@app.command()
def remove(
    name: Annotated[list[str], typer.Argument(help="One or several.")],
    yes: Yes = False,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Remove customers who have no resources, and revoke their tokens. A name that was billed cannot be reused."""
    if should_prompt(yes=yes):
        confirm(f"This removes {', '.join(name)} for good, with all tokens.")
    remove_each(ApiClient.from_environment(api), "customers", name, json=json)


def _plans_and_limits(
    plans: list[str] | None, quota: list[str] | None, *, ahead: str | None, length: str | None
) -> dict[str, Any]:
    """Return the request fields for --plans, --quota, --book-ahead and --book-length. A limit of None is unlimited."""
    quotas = dict(map(_parse_quota, split_comma_values(quota) or ()))
    durations = {
        f"{word}_ms": None if text.lower() == "unlimited" else parse_duration_ms(text, option=f"--book-{word}")
        for word, text in (("ahead", ahead), ("length", length))
        if text is not None
    }
    chosen = [] if plans == ["none"] else split_comma_values(plans)
    return drop_unset_fields({"plans": chosen, "quotas": quotas or None, "booking_limits": durations or None})


def _parse_quota(text: str) -> tuple[str, int | None]:
    word, equals, value = (part.strip() for part in text.partition("="))
    if not equals:
        raise typer.BadParameter(f"--quota {shown(text)}: write NAME=LIMIT, with no comma inside a number")
    if (name := _QUOTA_BY_WORD.get(word.lower())) is None:
        raise typer.BadParameter(f"there is no quota {shown(word)}: there are {', '.join(_QUOTA_BY_WORD)}")
    if value.lower() == "unlimited":
        return name, None
    if name.endswith("_bytes"):
        return name, options.size(value)
    if not (value.isascii() and value.isdigit() and len(value) < 13):
        raise typer.BadParameter(f"the quota {word} cannot be {shown(value)}: give 0 or more, or `unlimited`")
    return name, int(value)


def _suspend_or_resume(
    client: ApiClient, name: str, verb: str, *, why: str | None, wait_ms: int | None, json: bool
) -> Any:
    """Send the request that `verb` names, wait for the customer's instances if asked to, and show the customer."""
    customer = client.post(path_of("customers", name, verb), drop_unset_fields({"why": why}))

    def reload_and_check_settled() -> bool:
        nonlocal customer
        customer = client.get(path_of("customers", name))
        starting = client.get("/v1/instances", owner=name, state="starting", limit=1)["items"]
        # `settled`: the change has been applied to all instances. `not_off`: those that a suspension has yet to stop.
        return bool(customer["settled"]) and not customer["not_off"] and not starting

    sleep = sleep_until_operation_ends(client, customer.get("operation_id"))
    has_settled = wait_ms is None or poll_until(reload_and_check_settled, bool, until_s=deadline(wait_ms), sleep=sleep)
    _show(customer, json=json)
    if not has_settled:
        output.fail(
            f"not all instances of {name} have followed yet; the work goes on, as `customers show {name}` tells"
        )
    return customer


def _quota_usage(customer: Mapping[str, Any], name: str) -> str:
    """Return how much of a quota the customer uses, such as `3 of 10`."""
    limit = customer["quotas"][name]
    used = show(name, customer["held"][name])
    return used if limit is None else f"{used} of {show(name, limit)}"


def _show_with_cost(client: ApiClient, customer: Mapping[str, Any], *, json: bool) -> None:
    costs = client.get("/v1/ledger/costs", owner=customer["name"])
    _show({**customer, "amount": costs["amount"]}, json=json)
    output.print_warnings(customer)


def _booking_limits(customer: Mapping[str, Any]) -> dict[str, str]:
    """Return the facts about how far ahead and how long the customer may book GPUs. Empty if its GPU quota is 0."""
    limits = customer.get("booking_limits", {}) if customer["quotas"]["gpus"] != 0 else {}
    return {f"book {name.removesuffix('_ms')}": _describe_booking_limit(ms) for name, ms in limits.items()}


def _describe_booking_limit(limit_ms: int | None) -> str:
    if limit_ms is None:
        return "no limit"
    return f"at most {format_duration(limit_ms)}" if limit_ms else "0"


def _spending_limit(customer: Mapping[str, Any]) -> str | None:
    if customer.get("spending_limit") is None:
        return None
    action = ", then suspended" if customer["suspend_at_limit"] else ""
    # `spending_percent` is the highest warning threshold that this month's cost has crossed.
    reached = {80: "; over 80 % is spent", 100: "; reached"}.get(customer["spending_percent"], "")
    return f"{customer['spending_limit']} {customer['currency']} a month{action}{reached}"


def _state_for_people(customer: Mapping[str, Any]) -> str:
    """The API has no state of its own for a terminated account, and calls it suspended."""
    if customer.get("terminating"):
        return "terminating"
    return "terminated" if customer.get("terminated") else str(customer["state"])


def _describe_state(customer: Mapping[str, Any]) -> str:
    state, since = _state_for_people(customer), dated(customer["state_since"])
    # `state_since` is when the suspension began, which may be long before the termination.
    return f"{state} since {since}" if state == customer["state"] else f"{state}, read-only since {since}"


def _show(customer: Mapping[str, Any], *, json: bool) -> None:
    if json:
        output.print_json(customer)
        return
    no_limit_note = {name: ", no limit" if limit is None else "" for name, limit in customer["quotas"].items()}
    output.print_facts(
        {
            "name": customer["name"],
            "title": customer.get("title"),
            "state": _describe_state(customer),
            "why": output.one_line(customer["why"]),
            "shop's client": output.one_line(customer.get("shop_client", "")),
            "terminating": customer.get("termination_message"),
            "backups expire": dated(expiry) if (expiry := customer.get("backups_expire_at")) else None,
            "not off yet": ", ".join(customer["not_off"]),
            "plans": ", ".join(customer["plans"]) or "none",
            **{word_for(name): _quota_usage(customer, name) + no_limit_note[name] for name in customer["quotas"]},
            **_booking_limits(customer),
            "bookings": customer["bookings"] or None,
            "machines": customer["machines"] or None,
            "this month": f"{customer['amount']} {customer['currency']} so far" if "amount" in customer else None,
            "spending limit": _spending_limit(customer),
        }
    )
