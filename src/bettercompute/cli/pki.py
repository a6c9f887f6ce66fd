"""`better-compute pki`: the control plane's keys.

A gateway is the server that nodes connect to. It advertises a host name for them to dial, which its certificate must
list.
"""

from __future__ import annotations

import shlex
import socket
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from bettercompute.cli import approvers, output, rotation
from bettercompute.cli.config_file import ConfigFile
from bettercompute.cli.key_folder import KeyDir, key_folder, key_folder_options, serve_command
from bettercompute.cli.lazy_group import CommandGroup
from bettercompute.cli.options import Json
from bettercompute.cli.service_environment import adopt_database_variables
from bettercompute.errors import Refused

if TYPE_CHECKING:
    from cryptography import x509

    from bettercompute.pki.keyfiles import KeyFolder

app = typer.Typer(no_args_is_help=True, help="The control plane's keys and the gateways' certificates.")

app.command("rotate-command-root")(rotation.rotate_command_root)
app.command("rotate-join-keys")(rotation.rotate_join_keys)
app.command("rotate-serving-ca")(rotation.rotate_serving_ca)
app.command("rotate-node-ca")(rotation.rotate_node_ca)
app.command("trust-version")(rotation.trust_version)
app.add_typer(approvers.app, name="approvers", cls=CommandGroup)


@app.command()
def init(config: ConfigFile = None, folder: KeyDir = None, json: Json = False) -> None:
    """Create all CAs and keys of an installation. Existing ones are never replaced."""
    from bettercompute.server.keys import check_writable
    from bettercompute.services import pki_setup
    from bettercompute.system import system_world

    keys = output.run(lambda: key_folder(config, folder))
    output.run(lambda: check_writable(keys.folder))
    names = output.run(lambda: pki_setup.initialise(keys, world=system_world()))
    if json:
        output.print_json({"dir": str(keys.folder), "keys": list(names)})
        return
    output.console.print(f"made {', '.join(names)} in {keys.folder}", markup=False)
    output.note(
        "keep a copy of this folder offline. Next, with the name that nodes dial after --san:\n"
        f"  better-compute pki issue-gateway --san {socket.gethostname()}{key_folder_options(config, folder)}"
    )


@app.command("issue-gateway")
def issue_gateway(
    san: Annotated[
        list[str] | None,
        typer.Option(
            "--san", help="A DNS name or address that nodes dial; may be repeated. Default: the current names."
        ),
    ] = None,
    config: ConfigFile = None,
    folder: KeyDir = None,
    out: Annotated[
        Path | None,
        typer.Option("--out", help="A folder for a gateway on another host: all files that it needs, no CA's key."),
    ] = None,
    json: Json = False,
    drop_advertised: Annotated[
        bool,
        typer.Option("--drop-advertised", help="Drop a name although a live gateway advertises it to nodes."),
    ] = False,
) -> None:
    """Create a gateway's key and certificate. A running gateway uses them at its next connection."""
    from bettercompute.pki import certificates
    from bettercompute.pki.certificates import names_of
    from bettercompute.pki.keyfiles import KeyFolder
    from bettercompute.server.advertised_names import refuse_dropping_advertised
    from bettercompute.server.certificate_renewal import issuing_lock
    from bettercompute.server.config import load
    from bettercompute.services import pki_setup
    from bettercompute.system import system_world

    keys = output.run(lambda: key_folder(config, folder))
    if not output.run(keys.names):
        output.fail(
            f"{keys.folder} holds no keys yet: run `better-compute pki init{key_folder_options(config, folder)}` first",
            code=output.EXIT_USAGE,
        )
    export_folder = None if out is None else KeyFolder(out.absolute())
    current_names = output.run(lambda: _gateway_names(export_folder or keys))
    wanted_names = san or current_names
    if not wanted_names:
        output.fail("--san is missing: give the name or address that nodes dial", code=output.EXIT_USAGE)
    would_drop_names = not set(current_names) <= set(wanted_names)
    if would_drop_names and not drop_advertised:
        # Check in the database that no running gateway advertises a name that would be dropped.
        adopt_database_variables(config)
        output.run(
            lambda: refuse_dropping_advertised(
                load(config), key_folder=keys.folder, current=current_names, wanted=wanted_names
            )
        )

    def issue() -> x509.Certificate:
        with issuing_lock(keys):
            return pki_setup.issue_gateway(keys, names=wanted_names, world=system_world(), out=export_folder)

    leaf = output.run(issue)
    names = names_of(leaf)
    facts = {
        "file": str((export_folder or keys).path(f"{pki_setup.GATEWAY}.pem")),
        "serial": certificates.serial_text(leaf),
        "names": names,
        "not_after": leaf.not_valid_after_utc.isoformat(),
    }
    if json:
        output.print_json(facts)
    else:
        output.print_facts({**facts, "names": ", ".join(names)})
    if dropped := [name for name in current_names if name not in names]:
        all_names = dict.fromkeys([*current_names, *names])
        output.note(
            f"warning: the new certificate does not list {', '.join(dropped)}, so nodes that dial it cannot reconnect; "
            f"if any do, repeat the command with --san {' --san '.join(map(shlex.quote, all_names))}"
        )
    has_only_wildcards = all(name.startswith("*.") for name in names)
    if has_only_wildcards:
        output.note("nodes cannot dial such a name: set advertise_url under [gateway] in the configuration")
    if export_folder is not None:
        output.note(f"copy {export_folder.folder} to the gateway's host as its key folder ([pki] dir)")
    elif not json:
        # The suggested command has no --dir: `serve` takes its key folder from [pki] dir in the configuration.
        lead = "a running gateway uses it without a restart; to start one" if current_names else "next"
        output.note(f"{lead}: {serve_command(config)}")


@app.command()
def renew(config: ConfigFile = None, folder: KeyDir = None, json: Json = False) -> None:
    """Renew every certificate whose issuer's key is in the key folder. The keys stay, and the server may be down."""
    from bettercompute.server import certificate_renewal
    from bettercompute.system import system_world

    keys = output.run(lambda: key_folder(config, folder))
    # `outcomes` maps each file's stem to its new certificate, or to the `Refused` error that prevented the renewal.
    outcomes = output.run(lambda: certificate_renewal.renew(keys, world=system_world(), force=True))
    if not outcomes:
        output.fail(
            f"{keys.folder} has no CA's key, so nothing can be renewed: name the folder that has them with --dir",
            code=output.EXIT_USAGE,
        )
    renewed = {
        f"{stem}.pem": outcome.not_valid_after_utc.isoformat()
        for stem, outcome in outcomes.items()
        if not isinstance(outcome, Refused)
    }
    if json:
        output.print_json({"dir": str(keys.folder), "not_after": renewed})
    else:
        output.print_table(("renewed", "valid until"), list(renewed.items()), empty="nothing was renewed")
    problems = [outcome.message for outcome in outcomes.values() if isinstance(outcome, Refused)]
    # A certificate has no outcome if its issuer's key is kept elsewhere. That is a problem only once it has expired.
    for stem, kind in certificate_renewal.list_certificates(keys).items():
        if stem not in outcomes:
            output.note(f"{stem}.pem was not renewed: {kind.fix}")
            if output.run(partial(keys.certificate, stem)).not_valid_after_utc < datetime.now(UTC):
                problems.append(f"{stem}.pem has expired, and its issuer's key is not here")
    if problems:
        output.fail(problems[0], code=output.EXIT_USAGE)


def _gateway_names(folder: KeyFolder) -> tuple[str, ...]:
    """Return the names in the folder's gateway certificate. A missing or damaged certificate has none."""
    from bettercompute.pki.certificates import names_of
    from bettercompute.services.pki_setup import GATEWAY

    try:
        return names_of(folder.certificate(GATEWAY))
    except Refused:
        return ()
