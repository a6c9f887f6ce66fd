"""`better-compute token`: create, list and revoke join tokens, for one node or for several.

A join token lets a machine become a node. Its *attestor* is the way in which the machine proves who it is: by the
token's secret, by its hardware identifiers too, by its TPM, or by a cloud's instance identity document.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping, Sequence
from typing import Annotated, Any
from urllib.parse import urlsplit

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.durations import parse_duration_ms
from bettercompute.cli.install_script import (
    AllowRoot,
    ProxyCaFile,
    ReleaseKeys,
    WebSocketUrl,
    fetch_installer,
)
from bettercompute.cli.install_script import explain as explain_installer
from bettercompute.cli.options import AllowedKinds, Api, Json, Wide
from bettercompute.cli.tables import Column
from bettercompute.cli.times import dated, relative
from bettercompute.errors import BetterComputeError
from bettercompute.pki import join_token

app = typer.Typer(no_args_is_help=True, help="Join tokens: each admits one node, or several with --uses.")


@app.command()
def create(
    site: Annotated[
        str | None, typer.Option(help="The site of the node that joins. Default: the installation's.")
    ] = None,
    role: Annotated[str, typer.Option(help="node, site, storage or ramdisk.")] = "node",
    node_id: Annotated[
        str | None,
        typer.Option(
            help="The node's id; a reinstalled machine may reuse its old one. Default: its host's name, made unique."
        ),
    ] = None,
    attestor: Annotated[
        str,
        typer.Option(
            help="join-token; provisioned: for one specific machine; tpm: for one specific TPM; "
            "or cloud-iid: for the instances of one account."
        ),
    ] = "join-token",
    machine_uuid: Annotated[
        str | None, typer.Option(help="With provisioned: the UUID that the machine's firmware reports.")
    ] = None,
    machine_serial: Annotated[str | None, typer.Option(help="With provisioned: the machine's serial number.")] = None,
    machine_mac: Annotated[
        list[str] | None, typer.Option(help="With provisioned: one of the machine's MAC addresses; may be repeated.")
    ] = None,
    ek_sha256: Annotated[
        str | None, typer.Option(help="With tpm: the digest that `bcd tpm show` prints on the machine.")
    ] = None,
    account: Annotated[str | None, typer.Option(help="With cloud-iid: aws:123456789012 or gcp:PROJECT.")] = None,
    ttl: Annotated[str, typer.Option(help="How long it may be used: 30m, 24h, 7d.")] = "24h",
    uses: Annotated[int, typer.Option(help="How many machines may join with it, for example from one image.")] = 1,
    label: Annotated[
        list[str] | None, typer.Option(metavar="KEY=VALUE", help="A label that each node gets; may be repeated.")
    ] = None,
    api: Api = None,
    json: Json = False,
    install: Annotated[
        bool, typer.Option("--install", help="Print one line that installs bcd on the machine, and joins it.")
    ] = False,
    allow_root: AllowRoot = None,
    release_key: ReleaseKeys = None,
    websocket_url: WebSocketUrl = None,
    proxy_ca_file: ProxyCaFile = None,
    kind: AllowedKinds = None,
) -> None:
    """Create a join token and print it once: the secret, the gateway's address and the keys to trust."""
    labels = _parse_labels(label or ())
    if not install and (allow_root is not None or release_key or websocket_url or proxy_ca_file):
        output.fail("the choices for a machine are not part of a token: add --install", code=output.EXIT_USAGE)
    if install and role.strip().lower() != "node":
        output.fail("--install makes ordinary nodes: leave it out, and use `bcd join --role`", code=output.EXIT_USAGE)
    # None leaves a field out of the request, so that the API uses its default.
    body = {
        "site": site,
        "role": role,
        "node_id": node_id,
        "ttl_ms": parse_duration_ms(ttl, option="--ttl"),
        "attestor": None if attestor == "join-token" else attestor,
        "machine": _machine_identity(uuid=machine_uuid, serial=machine_serial, mac_addresses=machine_mac),
        "ek_sha256": ek_sha256,
        "account": account,
        "uses": uses if uses != 1 else None,
        "labels": labels or None,
        "allowed_kinds": kind or None,
    }
    client = output.run(lambda: ApiClient.from_environment(api))
    installer = None
    if install:  # fetch the installer first, so that a refusal leaves no token behind
        installer = fetch_installer(
            client,
            allow_root=allow_root,
            release_keys=release_key or (),
            websocket_url=websocket_url,
            proxy_ca_file=proxy_ca_file,
        )
    response = output.run(lambda: client.post("/v1/tokens", {k: v for k, v in body.items() if v is not None}))
    if installer is not None:
        # The line to paste on the machine. `printf` is part of the shell, so the token is in no process's arguments.
        response["line"] = f"printf %s {response['token']} | {installer['command']}"
    if json:
        output.print_json(response)
    else:
        output.console.print(response.get("line", response["token"]), markup=False)
        _explain_token(response, uses=uses)
        if installer is not None:
            explain_installer(installer)
    if response["node_id"]:
        _warn_of_replacement(client, response["node_id"])


def _parse_labels(texts: Sequence[str]) -> dict[str, str]:
    if malformed := [text for text in texts if "=" not in text]:
        output.fail(f"--label {malformed[0]!r}: write KEY=VALUE", code=output.EXIT_USAGE)
    return dict(text.split("=", 1) for text in texts)


def _machine_identity(
    *, uuid: str | None, serial: str | None, mac_addresses: list[str] | None
) -> Mapping[str, object] | None:
    """Return the given identifiers of a provisioned machine, or None if there are none."""
    identifiers = {"dmi_uuid": uuid, "serial": serial, "mac_addresses": mac_addresses}
    return {name: value for name, value in identifiers.items() if value} or None


def _explain_token(response: Mapping[str, Any], *, uses: int) -> None:
    """Print on standard error which machines the token admits, and what to type on the machine."""
    role = response["role"]
    machines = f"one {role}" if uses == 1 else f"{uses} machines of role {role}"
    output.note(f"token {response['token_id']}, for {machines}, until {dated(response['expires_at'])}")
    if response.get("allowed_kinds"):
        output.note(f"its nodes are sent only these commands: {', '.join(response['allowed_kinds'])}")
    token = join_token.parse_token(response["token"])
    if token.secret == join_token.NO_SECRET:  # the machine proves its identity by its TPM or its cloud account
        expected = "account" if response.get("account") else "TPM"
        output.note(f"it has no secret: every machine whose {expected} is registered joins with the same string")
        output.note(
            f"it replaces any earlier {token.attestor} token for {response.get('account') or 'this TPM or this node'}"
        )
        if response.get("account") and uses == 1:
            output.note("only one instance can join: for more, create it again with --uses N")
    elif uses > 1:
        output.note(
            "keep it secret: anyone who has it can join a machine until it is used up, expires, or is revoked with "
            f"`better-compute join-tokens revoke {response['token_id']}`"
        )
    urls = token.gateway_urls
    output.note(f"the machine will dial {' or '.join(urls)}")
    if all(_is_loopback(url) for url in urls):
        output.note(
            "only this machine can reach that address. For others, `better-compute serve` needs a name that they can "
            "dial: reissue its certificate with `better-compute pki issue-gateway --san NAME`, correct advertise_url "
            "under [gateway] if it is set, and restart it"
        )
    join = "sudo bcd join" if role == "node" else f"sudo bcd join --role {role}"
    if "line" in response:  # the command line that `create` added for --install
        output.note("paste the line into a root shell on the machine, or pipe it into `ssh root@MACHINE sh`")
    elif output.on_terminal():
        output.note(f"on the machine:  echo {response['token']} | {join}")
    else:  # a redirected token is not repeated on the terminal
        output.note(f"on the machine:  {join} --token-file FILE")


def _warn_of_replacement(client: ApiClient, node_id: str) -> None:
    """Warn if a node already has this id: joining with the token would revoke a working machine's certificates."""
    try:
        state = client.get(path_of("nodes", node_id))["state"]
    except BetterComputeError:  # usually "not found"; the token is already created and printed
        return
    output.note(
        f"warning: there is a node {node_id} ({state}): the machine that joins with this token replaces it, and the "
        "old machine's certificates are revoked"
    )


def _is_loopback(url: str) -> bool:
    host = urlsplit(url).hostname or ""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


@app.command("list")
def list_tokens(api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List join tokens with their state and uses. Secrets are not shown."""
    tokens = output.run(lambda: list(ApiClient.from_environment(api).pages("/v1/tokens")))
    if json:
        output.print_json_lines(tokens)
        return
    output.print_table(
        (
            "token",
            Column(name="state", state=True),
            "role",
            "site",
            "node",
            Column(name="expires", show=relative),
            "created by",
            "uses left",
            Column(name="labels", text=True),
        ),
        [
            (
                token["token_id"],
                token["state"],
                token["role"],
                token["site"],
                output.cell(_node(token) or token.get("account")),
                token["expires_at"],
                token["created_by"],
                _uses_left(token),
                output.cell(",".join(f"{key}={value}" for key, value in sorted(token.get("labels", {}).items()))),
            )
            for token in tokens
        ],
        order=("token", "state", "node", "uses left", "expires", "role", "site", "labels"),
        wide=wide,
        empty="no join tokens",
    )


def _uses_left(token: Mapping[str, Any]) -> str:
    """Return the token's remaining uses. A control plane of the first release does not report them."""
    return f"{token['uses_left']} of {token['uses']}" if "uses" in token else ""


def _node(token: Mapping[str, Any]) -> str | None:
    """Return the node of a single-use token. For a multi-use token, the audit log lists the nodes."""
    return None if token.get("uses", 1) > 1 else (token["used_node_id"] or token["node_id"])


@app.command()
def revoke(token_id: str, api: Api = None, json: Json = False) -> None:
    """Revoke a join token. Nodes that joined with it stay."""
    output.run(lambda: ApiClient.from_environment(api).delete(path_of("tokens", token_id)))
    output.print_done("token_id", token_id, "revoked", json=json)
