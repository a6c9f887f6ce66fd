"""`better-compute secrets`: manage the secrets that commands refer to by name."""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Annotated

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.cli.secret_input import read_value
from bettercompute.cli.tables import Column
from bettercompute.cli.times import relative

VALUE_BYTES_MAX = 64 * 1024

app = typer.Typer(no_args_is_help=True, help="Secrets that commands refer to, as secret://NAME.")


# Accept extra arguments, because the usual error would print them, and they are probably the secret.
@app.command("set", context_settings={"allow_extra_args": True})
def set_secret(
    context: typer.Context,
    name: Annotated[str, typer.Argument(help="Letters, digits, dots, dashes and underscores.")],
    label: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=VALUE", help="Only for nodes with this label; may be repeated. Default: as before, or all."
        ),
    ] = None,
    every_node: Annotated[bool, typer.Option("--all", help="For every node, even if it had labels.")] = False,
    file: Annotated[Path | None, typer.Option(help="Read the value from this file, unchanged.")] = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Set a secret. The value comes from standard input, or from a prompt; it is never an argument."""
    if context.args or "=" in name:
        output.fail(
            "other users can see arguments, so the value cannot be one: pipe it in, or name a --file",
            code=output.EXIT_USAGE,
        )
    if label and every_node:
        output.fail("--all and --label are mutually exclusive: give one of them", code=output.EXIT_USAGE)
    path = _path(name)
    labels = {}
    for text in label or ():
        key, equals, value = text.partition("=")
        if not equals:
            output.fail(f"--label {text}: write KEY=VALUE", code=output.EXIT_USAGE)
        labels[key.strip()] = value.strip()
    secret = read_value(name, file, limit_bytes=VALUE_BYTES_MAX)
    # For the labels, None keeps the stored ones, and {} gives the secret to every node.
    body = {"value": base64.b64encode(secret).decode(), "labels": labels if labels or every_node else None}
    stored = output.run(lambda: ApiClient.from_environment(api).put(path, body))
    if json:
        output.print_json(stored)
    else:
        # `login_of` names a backup storage if the secret is its login. Commands cannot use such a secret.
        usage = "" if stored.get("login_of") else f"; commands refer to it as secret://{stored['name']}"
        output.note(f"{stored['name']} is set for {_scope(stored)}{usage}")


@app.command("list")
def list_secrets(api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List secrets by name. Values are never shown."""
    found = output.run(lambda: list(ApiClient.from_environment(api).pages("/v1/secrets")))
    if json:
        output.print_json_lines(found)
        return
    output.print_table(
        ("name", Column(name="for", text=True), Column(name="set", show=relative), "by"),
        [(secret["name"], _scope(secret), secret["updated_at"], secret["updated_by"]) for secret in found],
        order=("name", "for", "set", "by"),
        wide=wide,
        empty="no secrets",
    )


@app.command()
def delete(name: str, api: Api = None, json: Json = False) -> None:
    """Delete a secret. Commands that refer to it fail from now on."""
    output.run(lambda: ApiClient.from_environment(api).delete(_path(name)))
    output.print_done("name", name, "deleted", json=json)


@app.command()
def reseal(api: Api = None, json: Json = False) -> None:
    """Encrypt all secrets under the first key of secrets.key. It may be repeated after an interruption."""
    response = output.run(lambda: ApiClient.from_environment(api).post("/v1/secrets/reseal", {}))
    if json:
        output.print_json(response)
        return
    output.console.print(
        f"{output.pluralize(response['resealed'], 'secret')} encrypted under the new key", markup=False
    )


def _path(name: str) -> str:
    """Return the API path for a secret's name or reference. Further checks of the name are left to the API."""
    name = name.strip().removeprefix("secret://")
    if "/" in name or not name.strip("."):
        output.fail(
            f"{name!r} cannot name a secret: use letters, digits, dots, dashes and underscores", code=output.EXIT_USAGE
        )
    return path_of("secrets", name)


def _scope(secret: dict[str, object]) -> str:
    """Describe who may use a secret."""
    labels = secret["labels"]
    if storage := secret.get("login_of"):
        return f"the backup storage {storage}, and no node"
    if not isinstance(labels, dict) or not labels:
        return "every node"
    return "nodes with " + ",".join(f"{key}={value}" for key, value in sorted(labels.items()))
