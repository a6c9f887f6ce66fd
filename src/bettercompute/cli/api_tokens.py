"""`better-compute api-token`: create, list and revoke API tokens."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.config_file import ConfigFile
from bettercompute.cli.durations import parse_duration_ms
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.cli.tables import Column
from bettercompute.cli.times import dated, relative

app = typer.Typer(no_args_is_help=True, help="API tokens: who may do what, on which nodes.")


@app.command()
def create(
    name: Annotated[str, typer.Argument(help="Its name in the audit log.")],
    role: Annotated[
        str,
        typer.Option(help="viewer, operator or admin, each of which includes the previous ones; shop; or detector."),
    ] = "viewer",
    login: Annotated[
        str | None,
        typer.Option(
            help="The node account that it may run programs as: none, user (the ordinary one) or root. Default: none "
            "for a viewer, user for an operator, root for an admin."
        ),
    ] = None,
    label: Annotated[
        list[str] | None, typer.Option(help="key=value: only for nodes with this label; may be repeated.")
    ] = None,
    ttl: Annotated[
        str | None, typer.Option(help="How long it is valid: 12h, 30d. Default: until it is revoked.")
    ] = None,
    api: Api = None,
    json: Json = False,
    owner: Annotated[
        str | None, typer.Option(help="A customer's token: only for this customer's instances, and not for nodes.")
    ] = None,
    self_service: Annotated[
        bool, typer.Option("--self-service", help="Let that customer also order, delete and see its costs.")
    ] = False,
    customer_prefix: Annotated[
        str | None, typer.Option(help="For --role shop: how its customers' names begin, such as whmcs-. Empty: all.")
    ] = None,
) -> None:
    """Create an API token and print it once. Programs read it from BETTER_COMPUTE_TOKEN."""
    labels = {}
    for text in label or ():
        key, equals, value = text.partition("=")
        if not equals:
            output.fail(f"--label {text}: write key=value", code=output.EXIT_USAGE)
        labels[key.strip()] = value.strip()
    body: dict[str, object] = {"name": name, "role": role, "labels": labels}
    if login is not None:
        body["login"] = login
    if owner is not None:
        body["owner"] = owner
    if self_service:
        body["self_service"] = True
    if customer_prefix is not None:
        body["customer_prefix"] = customer_prefix
    if ttl is not None:
        body["ttl_ms"] = parse_duration_ms(ttl, option="--ttl")
    token = output.run(lambda: ApiClient.from_environment(api).post("/v1/api-tokens", body))
    if json:
        output.print_json(token)
    else:
        output.console.print(token["token"], markup=False)
        end = dated(token["expires_at"]) or "it is revoked"
        output.note(
            f"{token['name']}, {token['role']}, {_describe_login(token)}, {_describe_scope(token)}, until {end}"
        )


@app.command("list")
def list_tokens(api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List tokens by name; secrets are never shown."""
    tokens = output.run(lambda: ApiClient.from_environment(api).get("/v1/api-tokens"))
    if json:
        output.print_json_lines(tokens)
        return
    output.print_table(
        (
            "name",
            "role",
            Column(name="for", text=True),
            "created by",
            Column(name="expires", show=relative),
            Column(name="revoked", show=relative),
            "login",
        ),
        [
            (
                token.get("actor", token["name"]),
                token["role"],
                _describe_scope(token),
                token["created_by"],
                output.cell(token["expires_at"]),
                output.cell(token["revoked_at"]),
                output.cell(token.get("login")),
            )
            for token in tokens
        ],
        order=("name", "role", "login", "revoked", "expires", "for", "created by"),
        wide=wide,
        empty="no API tokens",
    )


@app.command()
def revoke(
    name: str,
    api: Api = None,
    keep_work: Annotated[
        bool, typer.Option("--keep-work", help="Keep its queued work, join tokens and webhooks, as in a rotation.")
    ] = False,
    json: Json = False,
) -> None:
    """Revoke an API token, with its queued work and unused join tokens. Its tunnels end and its rollouts pause."""
    # With `report`, the API answers with what the revocation has cancelled and paused.
    query = {"report": "true", "keep_work": str(keep_work).lower()}
    revoked = output.run(lambda: ApiClient.from_environment(api).delete(path_of("api-tokens", name), **query))
    if json:
        output.print_json({"name": name, "revoked": True, **(revoked or {})})
        return
    output.console.print(f"{name}: revoked", markup=False)
    if revoked is None:  # an older control plane cancels nothing
        return
    actor = revoked.get("actor", name)
    output.note(
        f"unsent commands cancelled: {revoked['commands_cancelled']}; unused join tokens revoked: "
        f"{revoked['join_tokens_revoked']}. Specs that it has set stay: see `better-compute audit --actor {actor}`"
    )
    note_interrupted_work(revoked)
    if paused := revoked.get("webhooks_paused"):
        output.note(f"webhooks that it has added or changed are paused: {', '.join(paused)}. See `webhooks show NAME`")
    if revoked["api_tokens_left"]:
        output.note(f"API tokens that it has created are not revoked: {', '.join(revoked['api_tokens_left'])}")
    if revoked.get("was_last_admin"):
        output.note("no admin token is left: `better-compute api-tokens recover` on the server creates one")


@app.command()
def recover(config: ConfigFile = None, json: Json = False) -> None:
    """Create an admin token when all are lost. Run it on the server: it writes to the database directly."""
    from bettercompute.cli.database import with_dsn
    from bettercompute.server.keys import recover_admin_token
    from bettercompute.system import system_world

    _, (name, token) = with_dsn(config, lambda dsn: recover_admin_token(dsn, world=system_world()))
    if json:
        output.print_json({"name": name, "token": token})
    else:
        output.console.print(token, markup=False)
        output.note(f"{name}, admin, until it is revoked. Revoke the lost ones: `better-compute api-tokens list`")


def note_interrupted_work(revoked: dict[str, Any]) -> None:
    """Say which rollouts, backups, migrations and drains a revocation has interrupted."""
    if paused := revoked.get("rollouts_paused"):
        output.note(f"rollouts paused: {', '.join(paused)}. `better-compute rollouts cancel ID` ends one")
    if count := revoked.get("workflows_cancelled"):
        output.note(
            f"backups and migrations asked to stop: {count}. One that is nearly done still finishes: "
            "`better-compute instances show NAME` gives the outcome"
        )
    if hosts := revoked.get("drains_ended"):
        output.note(f"drains ended: {', '.join(hosts)}. `better-compute capacity drain NODE` begins one again")


def _describe_login(token: dict[str, object]) -> str:
    """Describe the node account that the token may use. Older control planes do not report one."""
    return f"login {token.get('login') or 'none'}"


def _describe_scope(token: dict[str, object]) -> str:
    if token.get("owner") is not None:
        return f"{'self-service' if token.get('self_service') else 'the instances'} of {token['owner']}"
    if (prefix := token.get("customer_prefix")) is not None:
        return f"customers {prefix}*" if prefix else "every customer"
    labels = token["labels"]
    if not isinstance(labels, dict):  # None: no labels limit the token
        return "every node"
    return "nodes with " + ",".join(f"{key}={value}" for key, value in sorted(labels.items()))
