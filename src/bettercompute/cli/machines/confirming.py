"""`better-compute machines confirm`: say whose data machines hold after a restore. See docs/metal/tenants.md.

A restored database may have lost recent rentals. So each machine is unconfirmed, and no workflow runs on it, until
an admin states which customer rents it, if any.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Final

import typer

from bettercompute.cli import confirmation, node_names, output
from bettercompute.cli.client import ApiClient
from bettercompute.cli.instances.options import drop_unset_fields
from bettercompute.cli.machines.workflows import which_machines
from bettercompute.cli.options import Api, Json

__all__ = ["confirm"]

_NAMES_PER_REQUEST: Final = 1_000


def confirm(
    names: Annotated[
        list[str] | None, typer.Argument(metavar="[NAME]...", help="One, several, or rack7-u[1-40].")
    ] = None,
    selector: Annotated[str | None, typer.Option(help="The unconfirmed machines with these labels: rack=7.")] = None,
    all_machines: Annotated[bool, typer.Option("--all", help="Every unconfirmed machine.")] = False,
    tenant: Annotated[
        str | None, typer.Option("--owner", "--tenant", metavar="NAME", help="They are rented to this customer.")
    ] = None,
    own: Annotated[bool, typer.Option("--no-owner", "--own", help="A system of yours was deployed on them.")] = False,
    why: Annotated[str | None, typer.Option(help="The reason, for the audit log.")] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the result, and change nothing.")] = False,
    yes: confirmation.Yes = False,
    api: Api = None,
    json: Json = False,
) -> None:
    """Confirm whose data machines hold after a database restore. No disk is written.

    Without --owner and --no-owner, each machine is as `machines list` shows it. So confirm those first that have
    changed since the backup. A new --owner revokes the nodes that were on the machines.

    \b
    Examples:
      better-compute machines confirm 'rack7-u[1-4]' --owner acme
      better-compute machines confirm --all
    """
    # Reject empty values, as from an unset shell variable: they could confirm a rented machine as having no customer.
    if tenant == "":
        raise typer.BadParameter("--owner is empty: give the customer's name")
    if selector is not None and not selector.strip():
        raise typer.BadParameter("--selector is empty: give labels such as rack=7, or --all")
    selection = which_machines(names, selector=selector, all_machines=all_machines)
    client = ApiClient.from_environment(api)
    chosen = selection.get("machines") or [
        machine["name"] for machine in client.pages("/v1/machines", selector=selector) if machine.get("unconfirmed")
    ]
    if not chosen:
        output.note("no machine is unconfirmed" if all_machines else "no unconfirmed machine matches")
        return
    request = drop_unset_fields({"tenant": tenant, "own": own, "why": why})
    # Always begin with a dry run, so that the prompt can show what will change.
    machines = _send(client, chosen, request | {"dry_run": True})
    if not dry_run:
        if confirmation.should_prompt(yes=yes):
            for line in _lines(machines, verb="will be confirmed"):
                output.note(line)
            warning = "the next deployment may overwrite a machine without a customer, and only a wipe ends a rental"
            confirmation.confirm_nodes(
                f"{output.pluralize(len(machines), 'machine')}: {warning}", len(machines), what="machines"
            )
        machines = _send(client, chosen, request)
    if json:
        output.print_json_lines(machines)
    else:
        for line in _lines(machines, verb="would be confirmed" if dry_run else "confirmed"):
            output.console.print(line, markup=False)


def _send(client: ApiClient, names: Sequence[str], request: dict[str, Any]) -> list[dict[str, Any]]:
    machines = []
    for start in range(0, len(names), _NAMES_PER_REQUEST):
        body = request | {"machines": names[start : start + _NAMES_PER_REQUEST]}
        machines += client.post("/v1/machine-confirmations", body)["machines"]
    return machines


def _lines(machines: Sequence[dict[str, Any]], *, verb: str) -> list[str]:
    names_by_outcome: dict[str, list[str]] = {}
    for machine in machines:
        tenant, former = machine["tenant"], machine["former_tenant"]
        tenancy = f"rented to {tenant}" if tenant else f"{machine['state']}, without a customer"
        tenancy += f", in place of {former}" if former not in {None, tenant} else ""
        outcome = f"{verb if machine['changed'] else 'already confirmed'} as {tenancy}"
        names_by_outcome.setdefault(outcome, []).append(machine["name"])
    return [output.one_line(f"{node_names.fold(group)}: {outcome}") for outcome, group in names_by_outcome.items()]
