"""`better-compute instances transfer`: give instances to another customer."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from bettercompute.api_access.requests import with_query
from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.confirmation import Yes
from bettercompute.cli.instances.changes import SETTLED, change, confirmed
from bettercompute.cli.instances.options import Instances, OverQuota, Wait, expand, given
from bettercompute.cli.options import Api, Json, Why
from bettercompute.errors import Refused, Unavailable
from bettercompute.protocol.statuses import Reason

__all__: list[str] = []


def transfer(
    instance: Instances,
    to: Annotated[str, typer.Option(metavar="CUSTOMER", help="The new customer.")],
    with_backups: Annotated[bool, typer.Option("--with-backups", help="Transfer its backups too.")] = False,
    keep_keys: Annotated[
        bool, typer.Option("--keep-keys", help="Keep its SSH keys, user data, host name, title and labels.")
    ] = False,
    reference: Annotated[str | None, typer.Option(help="The new customer's order reference. Default: none.")] = None,
    over_quota: OverQuota = False,
    why: Why = None,
    yes: Yes = False,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Transfer instances to another customer, with their volumes and snapshots. Only for admins.

    Billing changes at once, and the VMs keep running. SSH keys and passwords inside them are unchanged.

    \b
    Examples:
      better-compute instances transfer web-1 --to zeta --with-backups --why "ticket 4711"
    """
    client = ApiClient.from_environment(api)
    request = given({"owner": to, "reference": reference})
    request |= {"with_backups": with_backups, "keep_keys": keep_keys, "over_quota": over_quota}

    def send(name: str) -> Any:
        done = client.post(with_query(path_of("instances", name, "transfer"), why=why or None), request)
        if not json:
            output.note(_summary(done))
            if done["former_owner"] != done["instance"]["owner"]:
                output.note(done["warning"])
        return done["instance"] | {"transfer": {key: value for key, value in done.items() if key != "instance"}}

    names = confirmed(client, expand(instance), f"This gives {to or 'no owner'}", yes=yes)
    change(client, names, send, wanted=SETTLED, wait_ms=wait, json=json)


def warn_of_missing_account(client: ApiClient, owner: str, *, instance: str) -> None:
    """Say that a new instance's owner has no account, because the name may be mistyped."""
    if warning := missing_account(client, owner):
        transfer = f"better-compute instances transfer {instance} --to CUSTOMER --keep-keys"
        output.note(f"{warning}, and `{transfer}` corrects a mistyped name")


def missing_account(client: ApiClient, owner: str) -> str:
    """Return a warning if an owner is known to have no account. A token that may not read accounts learns nothing."""
    try:
        client.get(path_of("customers", owner))
    except (Refused, Unavailable) as error:
        if error.reason == Reason.NOT_FOUND:
            return f"{owner} has no account, and so no quota: `better-compute customers add {owner}` adds one"
    return ""


def _summary(done: dict[str, Any]) -> str:
    instance, left = done["instance"], done["backups_left"]
    text = f"{instance['name']} belongs to {instance['owner'] or 'no owner'}"
    if instance["reference"]:
        text += f" as the order {instance['reference']}"
    if done["backups_given"]:
        text += f", with {output.pluralize(len(done['backups_given']), 'backup')}"
    if left:
        keeper = done["former_owner"] or "the provider"
        text += f"; {keeper} keeps {output.pluralize(len(left), 'backup')}, unless you repeat this with --with-backups"
    return text
