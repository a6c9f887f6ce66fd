"""`better-compute firewalls`: rules that several instances share."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any

import typer

from bettercompute.api_access.requests import with_query
from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances import open_ports
from bettercompute.cli.instances.changes import remove_each
from bettercompute.cli.instances.options import drop_unset_fields
from bettercompute.cli.options import Api, Json, Why, Wide
from bettercompute.cli.times import dated

__all__: list[str] = []

app = typer.Typer(no_args_is_help=True, help="Named firewalls: rules that several VMs share.")

_PATH = "firewalls"
_RULES_HELP = (
    "tcp/80, udp/6000-6100, tcp/22@203.0.113.0/24 or out:tcp/443, each with an optional =DESCRIPTION; may be repeated"
)
_Name = Annotated[str, typer.Argument(help="Its name as `firewalls list` shows it, or its id.")]
_Owner = Annotated[str | None, typer.Option(help="The customer who owns the firewall.")]
_Title = Annotated[str | None, typer.Option(metavar="TEXT", help="Its name for people: free text, which may change.")]
_Description = Annotated[str | None, typer.Option(metavar="TEXT", help="What it is for.")]


@app.command()
def add(
    name: Annotated[str, typer.Argument(help="Its name, such as web.")],
    allow: Annotated[list[str] | None, typer.Option(metavar="RULE", help=f"What may pass: {_RULES_HELP}.")] = None,
    description: _Description = None,
    owner: _Owner = None,
    api: Api = None,
    json: Json = False,
    title: _Title = None,
) -> None:
    """Add a firewall. It closes every port that --allow does not name.

    \b
    Examples:
      better-compute firewalls add web --allow tcp/80,tcp/443 --owner acme
      better-compute firewalls add admin --allow 'tcp/22@198.51.100.0/24=the office' --owner acme
    """
    request = drop_unset_fields(
        {"name": name, "title": title, "rules": _parse_rules(allow), "description": description, "owner": owner}
    )
    firewall = ApiClient.from_environment(api).post(path_of(_PATH), request)
    _print(firewall, json=json)
    if not json:
        output.note(f"next: better-compute instances set NAME --firewall {firewall['name']}")


@app.command("list")
def list_firewalls(owner: _Owner = None, api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List firewalls."""
    found = ApiClient.from_environment(api).pages(path_of(_PATH), owner=owner)
    if json:
        output.print_json_lines(found)
        return
    output.print_table(
        ("name", "owner", "instances", "allow", "description"),
        (
            (
                firewall["name"],
                firewall["owner"],
                firewall["member_count"],
                _summarize_rules(firewall),
                firewall["description"],
            )
            for firewall in found
        ),
        wide=wide,
        empty="no firewalls: `better-compute firewalls add NAME --allow tcp/22` adds one",
    )


@app.command()
def show(name: _Name, owner: _Owner = None, api: Api = None, json: Json = False) -> None:
    """Show a firewall with its rules and its instances."""
    firewall = ApiClient.from_environment(api).get(path_of(_PATH, name), owner=owner)
    if json:
        output.print_json(firewall)
        return
    output.print_facts(
        {
            "name": firewall["name"],
            "title": firewall.get("title", ""),
            "id": firewall["firewall_id"],
            "owner": firewall["owner"],
            "description": firewall["description"],
            "allow": _rules_with_descriptions(firewall["rules"]),
            "outbound": _rules_with_descriptions(firewall["outbound_rules"]) if _limits_outbound(firewall) else "",
            "labels": ", ".join(f"{key}={value}" for key, value in firewall.get("labels", {}).items()),
            "outdated": "a restored database has forgotten its last change" if firewall["outdated"] else "",
            "pending": _describe_pending(firewall),
            "instances": ", ".join(member["name"] for member in firewall["members"]) or "none",
            "created": dated(firewall["created_at"]),
        }
    )


@app.command("set")
def set_firewall(
    name: _Name,
    allow: Annotated[
        list[str] | None,
        typer.Option(metavar="RULE", help=f"Replace all rules: {_RULES_HELP}. `none` closes all ports."),
    ] = None,
    add_rule: Annotated[list[str] | None, typer.Option(metavar="RULE", help="Add a rule, and keep the rest.")] = None,
    remove_rule: Annotated[list[str] | None, typer.Option(metavar="RULE", help="Remove a rule.")] = None,
    new_name: Annotated[str | None, typer.Option("--name", help="Rename it.")] = None,
    description: _Description = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be open afterwards.")] = False,
    owner: _Owner = None,
    why: Why = None,
    api: Api = None,
    json: Json = False,
    title: _Title = None,
) -> None:
    """Change a firewall on all its instances at once. No VM restarts.

    \b
    Examples:
      better-compute firewalls set web --add-rule 'tcp/8080=staging'
      better-compute firewalls set web --remove-rule tcp/80 --dry-run
    """
    request = drop_unset_fields(
        {
            "rules": [] if allow == ["none"] else _parse_rules(allow),
            "add_rules": _parse_rules(add_rule),
            "remove_rules": remove_rule and [rule["rule"] for rule in _parse_rules(remove_rule) or ()],
            "name": new_name,
            "title": title,
            "description": description,
        }
    )
    if not request:
        raise typer.BadParameter("nothing to change: give an option, such as --add-rule tcp/443; --help lists them")
    query = drop_unset_fields({"owner": owner, "why": why})
    firewall = ApiClient.from_environment(api).patch(path_of(_PATH, name), request | {"dry_run": dry_run}, **query)
    _print_changed(firewall, json=json)
    if dry_run:
        output.note("this was a dry run: nothing has changed")


@app.command()
def remove(
    name: Annotated[list[str], typer.Argument(help="Names or ids.")],
    owner: _Owner = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Remove firewalls that no instance has."""
    remove_each(ApiClient.from_environment(api), _PATH, name, json=json, **drop_unset_fields({"owner": owner}))


@app.command()
def recover(
    firewall_id: Annotated[str, typer.Argument(metavar="ID", help="Its id, as `recovery list` shows it.")],
    name: Annotated[str | None, typer.Option(help="Another name, if its own has been taken since.")] = None,
    owner: _Owner = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """After a database restore, add a firewall again with its id and the newest rules that hosts report."""
    path = with_query(path_of(_PATH, firewall_id, "recover"), owner=owner)
    _print_changed(ApiClient.from_environment(api).post(path, drop_unset_fields({"name": name})), json=json)


def _parse_rules(values: Sequence[str] | None) -> list[dict[str, str]] | None:
    """Parse values such as `tcp/80,tcp/443=web, with TLS`. The description applies to all rules before the `=`."""
    if not values:
        return None
    parts = (text.partition("=") for text in values)
    return [
        {"rule": rule} | ({"description": description} if equals_sign else {})
        for rules, equals_sign, description in parts
        for rule in rules.split(",")
    ]


def _rules_with_descriptions(rules: Sequence[Mapping[str, str]]) -> str:
    width = max((len(rule["rule"]) for rule in rules), default=0)
    return "\n".join(f"{rule['rule']:{width}}  {rule['description']}".rstrip() for rule in rules) or "nothing"


def _limits_outbound(firewall: Mapping[str, Any]) -> bool:
    """Return whether some outgoing traffic is blocked. The single rule `out:all` allows all of it."""
    return "outbound_rules" in firewall and [rule["rule"] for rule in firewall["outbound_rules"]] != ["out:all"]


def _summarize_rules(firewall: Mapping[str, Any]) -> str:
    inbound = ", ".join(rule["rule"] for rule in firewall["rules"]) or "nothing"
    if not _limits_outbound(firewall):
        return inbound
    return f"{inbound}; {', '.join(rule['rule'] for rule in firewall['outbound_rules']) or 'nothing out'}"


def _print(firewall: Mapping[str, Any], *, json: bool) -> None:
    if json:
        output.print_json(firewall)
    else:
        output.console.print(f"{firewall['name']}: allows {_summarize_rules(firewall)}", markup=False)


def _print_changed(firewall: Mapping[str, Any], *, json: bool) -> None:
    _print(firewall, json=json)
    if not json:
        for line in open_ports.summarize_port_changes(firewall["changes"]):
            output.console.print(line, markup=False)
    open_ports.warn_of_risky_changes(firewall["changes"])
    if pending := _describe_pending(firewall):
        output.note(f"{pending}: `better-compute firewalls show {firewall['name']}` shows how many are left")


def _describe_pending(firewall: Mapping[str, Any]) -> str:
    count = firewall.get("pending_count")
    return f"the last change has yet to reach {output.pluralize(count, 'instance')}" if count else ""
