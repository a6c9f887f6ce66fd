"""`better-compute daemon install-script`, and the choices that it shares with `join-tokens create --install`.

bcd is the daemon on each node. The *choices* are options, such as `--allow-root`, that go into its configuration.
"""

from __future__ import annotations

import json
import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient
from bettercompute.cli.host_choices import read_option_file, read_release_key
from bettercompute.cli.options import Api

__all__ = ["AllowRoot", "ProxyCaFile", "ReleaseKeys", "WebSocketUrl", "app", "explain", "fetch_installer"]

# Where cloud-init writes the script and the join token. /run is in memory, so both are gone after a reboot.
CLOUD_SCRIPT: Final = "/run/bcd-install.sh"
CLOUD_JOIN_FILE: Final = "/run/bcd-join-token"

AllowRoot = Annotated[
    bool | None,
    typer.Option("--allow-root/--no-allow-root", help="Let operators run programs as root on the machine."),
]
ReleaseKeys = Annotated[
    list[Path] | None,
    typer.Option("--release-key", metavar="FILE", help="Trust releases signed with this public key; may be repeated."),
]
WebSocketUrl = Annotated[
    str | None, typer.Option(metavar="URL", help="wss://HOST:PORT, for a machine behind a proxy that intercepts TLS.")
]
ProxyCaFile = Annotated[str | None, typer.Option(metavar="PATH", help="The CA file of that proxy, on the machine.")]

app = typer.Typer(no_args_is_help=True, help="Install bcd on machines.")


@app.callback()
def _group() -> None:
    """Keep `install-script` a subcommand, although it is the only one."""


@app.command("install-script")
def install_script(
    allow_root: AllowRoot = None,
    release_key: ReleaseKeys = None,
    websocket_url: WebSocketUrl = None,
    proxy_ca_file: ProxyCaFile = None,
    cloud_init: Annotated[bool, typer.Option("--cloud-init", help="Print user data that runs the script.")] = False,
    token_file: Annotated[
        Path | None, typer.Option(metavar="FILE", help="With --cloud-init: put this join token into the user data.")
    ] = None,
    api: Api = None,
) -> None:
    """Print a shell script that installs bcd, joins and starts it. Choices default to those under [install]."""
    if token_file is not None and not cloud_init:
        output.fail("--token-file needs --cloud-init: a script gets its token when it runs", code=output.EXIT_USAGE)
    token = "" if token_file is None else output.run(lambda: _read_token(token_file))
    installer = fetch_installer(
        output.run(lambda: ApiClient.from_environment(api)),
        allow_root=allow_root,
        release_keys=release_key or (),
        websocket_url=websocket_url,
        proxy_ca_file=proxy_ca_file,
    )
    typer.echo(_user_data(installer["script"], token=token) if cloud_init else installer["script"], nl=False)
    explain(installer)
    if not cloud_init:
        output.note("on the machine, as root:  sh install.sh --token-file FILE")
    elif not token:
        output.note(f"it expects the join token in {CLOUD_JOIN_FILE}: --token-file FILE puts one there")


def fetch_installer(
    client: ApiClient,
    *,
    allow_root: bool | None,
    release_keys: Sequence[Path],
    websocket_url: str | None,
    proxy_ca_file: str | None,
) -> dict[str, Any]:
    """Fetch the install script for these choices, together with the facts about it that `explain` prints."""
    # The keys are parsed here, so that a private key that is named by mistake is never sent.
    query = {
        "allow_root": allow_root,
        "release_key": output.run(lambda: [read_release_key(path) for path in release_keys]) or None,
        "websocket_url": websocket_url,
        "proxy_ca_file": proxy_ca_file,
    }
    return dict(output.run(lambda: client.get("/v1/install", **query)))


def explain(installer: dict[str, Any]) -> None:
    """Print what the script installs, and which omitted options can later be set only on the machine itself."""
    versions = ", ".join(f"{version} for {platform}" for platform, version in installer["versions"].items())
    output.note(f"it installs bcd {versions}")
    if not installer["allow_root"]:
        output.note("operators cannot act as root there, and only the machine can allow it later: see --allow-root")
    if not installer["release_keys"]:
        output.note("`rollouts upgrade` cannot upgrade it, because it pins no release key: see --release-key")


def _read_token(path: Path) -> str:
    from bettercompute.pki.join_token import format_token, parse_token

    return format_token(parse_token(read_option_file(path, option="--token-file")))


def _user_data(script: str, *, token: str) -> str:
    written = {CLOUD_SCRIPT: script, CLOUD_JOIN_FILE: f"{token}\n"} if token else {CLOUD_SCRIPT: script}
    entries = "".join(
        f'  - path: {path}\n    permissions: "0600"\n    content: |\n{textwrap.indent(text, " " * 6)}'
        for path, text in written.items()
    )
    command = f"sh {CLOUD_SCRIPT} --token-file {CLOUD_JOIN_FILE} && rm {CLOUD_JOIN_FILE}"
    return f"#cloud-config\nwrite_files:\n{entries}runcmd:\n  - {json.dumps(command)}\n"
