"""`better-compute instances transfer`: give instances to another customer."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from bettercompute.api_access.requests import with_query
from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.confirmation import Yes, confirm, should_prompt
from bettercompute.cli.instances.changes import SETTLED, change_each_and_wait, send_each
from bettercompute.cli.instances.options import Instances, OverQuota, Wait, drop_unset_fields, expand_names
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
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show what would be lost, and change nothing.")] = False,
) -> None:
    """Transfer instances to another customer, with their volumes and snapshots. Only for admins.

    Billing changes at once, and the VMs keep running. SSH keys and passwords inside them are unchanged.

    \b
    Examples:
      better-compute instances transfer web-1 --to zeta --dry-run
      better-compute instances transfer web-1 --to zeta --with-backups --why "ticket 4711"
    """
    client = ApiClient.from_environment(api)
    request = drop_unset_fields({"owner": to, "reference": reference})
    request |= {"with_backups": with_backups, "keep_keys": keep_keys, "over_quota": over_quota}

    def post(name: str, **extra: bool) -> Any:
        return client.post(with_query(path_of("instances", name, "transfer"), why=why or None), request | extra)

    def transfer_one(name: str) -> Any:
        """Transfer an instance, and return it with the rest of the API's result in its field `transfer`."""
        result = post(name)
        if not json:
            output.note(_summary(result) + _losses(result, "It has lost"))
            # The owner stays the same if the command is repeated, for example to add --with-backups.
            if result["former_owner"] != result["instance"]["owner"]:
                output.note(result["warning"])
        return result["instance"] | {"transfer": {key: value for key, value in result.items() if key != "instance"}}

    names = expand_names(instance)
    if dry_run or should_prompt(yes=yes):
        previews, exit_code = send_each(names, lambda name: post(name, dry_run=True))
        if dry_run:
            for preview in previews:
                if json:
                    output.print_json(preview)
                else:
                    output.console.print(_preview_text(preview, to=to), markup=False)
        if dry_run or exit_code:
            raise typer.Exit(exit_code)
        confirm("\n".join(_preview_text(preview, to=to) for preview in previews))
        # Use ids, because another instance may have taken a name while the prompt was open.
        names = [preview["instance"]["instance_id"] for preview in previews]
    change_each_and_wait(client, names, transfer_one, wanted=SETTLED, wait_ms=wait, json=json)


def warn_of_missing_account(client: ApiClient, owner: str, *, instance: str) -> None:
    """Say that a new instance's owner has no account, because the name may be mistyped."""
    if warning := missing_account_warning(client, owner):
        transfer = f"better-compute instances transfer {instance} --to CUSTOMER --keep-keys"
        output.note(f"{warning}, and `{transfer}` corrects a mistyped name")


def missing_account_warning(client: ApiClient, owner: str) -> str:
    """Return a warning if the owner has no customer account.

    Returns an empty string if the account exists, and also if the lookup fails, as when the token may not read
    accounts.
    """
    try:
        client.get(path_of("customers", owner))
    except (Refused, Unavailable) as error:
        if error.reason == Reason.NOT_FOUND:
            return f"{owner} has no account, and so no quota: `better-compute customers add {owner}` adds one"
    return ""


def _preview_text(preview: dict[str, Any], *, to: str) -> str:
    instance = preview["instance"]
    text = f"{instance['name']} would pass from {instance['owner'] or 'no owner'} to {to or 'no owner'}"
    if preview["backups_given"]:
        text += f", with {output.pluralize(len(preview['backups_given']), 'backup')}"
    return text + _losses(preview, "It would lose")


def _losses(result: dict[str, Any], heading: str) -> str:
    """Return a message suffix that lists what the instance loses in the transfer, or an empty string."""
    lines = "".join(f"\n  {sentence}" for sentence in result.get("loses", ()))  # an older control plane names none
    return f". {heading}:{lines}" if lines else ""


def _summary(result: dict[str, Any]) -> str:
    instance, kept_backups = result["instance"], result["backups_left"]
    text = f"{instance['name']} belongs to {instance['owner'] or 'no owner'}"
    if instance["reference"]:
        text += f" as the order {instance['reference']}"
    if result["backups_given"]:
        text += f", with {output.pluralize(len(result['backups_given']), 'backup')}"
    if kept_backups:
        keeper = result["former_owner"] or "the provider"
        count = output.pluralize(len(kept_backups), "backup")
        text += f"; {keeper} keeps {count}, unless you repeat this with --with-backups"
    return text
