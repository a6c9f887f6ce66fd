"""`better-compute pki rotate-... --stage` and `pki trust-version`: replace a key that nodes trust, without an outage.

A rotation has three stages. `prepare` makes the new key in the key folder (the control plane's directory of key files)
and sends only its public part to the API. `switch` starts to use the new key, and `retire` stops trusting the old one.
Nodes learn the trusted keys from the trust bundle, a signed list with a version number. Each stage may be
repeated after an interruption. See docs/operate/rotation.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.config_file import ConfigFile
from bettercompute.cli.key_folder import KeyDir, key_folder
from bettercompute.cli.options import Api, Json
from bettercompute.cli.tables import Column
from bettercompute.cli.times import dated, relative

if TYPE_CHECKING:
    from bettercompute.pki.keyfiles import KeyFolder
    from bettercompute.pki.rotation import Purpose

# How much of a key's SHA-256 is shown.
SHOWN_CHARACTERS = 16


class StageName(StrEnum):
    """The stages, in their order."""

    PREPARE = "prepare"
    SWITCH = "switch"
    RETIRE = "retire"


Stage = Annotated[StageName, typer.Option("--stage", help="prepare, then switch, then retire.")]

Except = Annotated[
    list[str] | None,
    typer.Option(
        "--except",
        metavar="NODE",
        help="Do not wait for this node: it will need a new token. May be repeated; with switch and retire.",
    ),
]

_NEXT_STEP = {
    StageName.PREPARE: "check `better-compute pki trust-version` until nodes have it, then --stage switch",
    StageName.SWITCH: "see docs/operate/rotation.md for the steps before --stage retire",
    StageName.RETIRE: "the rotation is finished",
}
_ON_OTHER_SERVERS = {
    StageName.PREPARE: "copy the files *-next.* and *-ca.pem to each other API server now",
    StageName.SWITCH: "run this stage on each other API server too",
    StageName.RETIRE: "run this stage on each other API server too",
}


def rotate_command_root(
    stage: Stage,
    excepted: Except = None,
    config: ConfigFile = None,
    folder: KeyDir = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Replace the root of the worker keys, which sign commands and specs."""
    _rotate("command-root", stage, excepted, folder=output.run(lambda: key_folder(config, folder)), api=api, json=json)


def rotate_join_keys(
    stage: Stage,
    excepted: Except = None,
    config: ConfigFile = None,
    folder: KeyDir = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Replace the two keys that join tokens pin; trust bundles are signed by one of them."""
    _rotate("join-signing", stage, excepted, folder=output.run(lambda: key_folder(config, folder)), api=api, json=json)


def rotate_serving_ca(
    stage: Stage,
    excepted: Except = None,
    config: ConfigFile = None,
    folder: KeyDir = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Replace the CA of the gateways' certificates, which nodes pin."""
    _rotate("serving-ca", stage, excepted, folder=output.run(lambda: key_folder(config, folder)), api=api, json=json)


def rotate_node_ca(
    stage: Stage,
    excepted: Except = None,
    config: ConfigFile = None,
    folder: KeyDir = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Replace the CA of the nodes' certificates."""
    _rotate("node-ca", stage, excepted, folder=output.run(lambda: key_folder(config, folder)), api=api, json=json)


def trust_version(
    all_nodes: Annotated[bool, typer.Option("--all", help="List every node, not only those that are behind.")] = False,
    api: Api = None,
    json: Json = False,
) -> None:
    """Show the trusted keys, and the nodes that do not hold the newest trust bundle or approver set."""
    client = output.run(lambda: ApiClient.from_environment(api))
    trust = output.run(lambda: client.get("/v1/pki/trust"))
    every_node = output.run(lambda: list(client.pages("/v1/pki/trust/nodes")))
    # `behind`: the node lacks the newest trust bundle. `quorum_behind`: it lacks the current set of approvers.
    nodes = [node for node in every_node if all_nodes or node["behind"] or node["quorum_behind"]]
    if json:
        output.print_json({**trust, "nodes": nodes})
        return
    # Each item of `holders` counts the nodes that have one version of the trust bundle.
    up_to_date_count = sum(holders["nodes"] for holders in trust["holders"] if holders["version"] >= trust["version"])
    node_count = sum(holders["nodes"] for holders in trust["holders"])
    output.print_facts(
        {
            "version": trust["version"],
            "published": dated(trust["published_at"]),
            "size": f"{trust['bundle_bytes']} bytes",
            "held by": f"{up_to_date_count} of {node_count} nodes",
            "approver set": f"epoch {trust['approver_set_epoch']}" if trust["approver_set_epoch"] else "none",
        }
    )
    shown = [key for key in trust["keys"] if key["stage"] != "retired"]
    output.print_table(
        ("key", "stage", "since version", Column(name="changed", show=relative), "sha256"),
        [
            (
                key["purpose"],
                key["stage"],
                key["first_version"] or "-",
                key["changed_at"],
                key["key_sha256"][:SHOWN_CHARACTERS],
            )
            for key in shown
        ],
        empty="no keys",
    )
    output.print_table(
        ("node", "connected", "version", "approver epoch"),
        [
            (
                node["node_id"],
                "yes" if node["connected"] else "no",
                node["trust_version"],
                output.cell(node["approver_set_epoch"]) + (" (another set)" if node["quorum_behind"] else ""),
            )
            for node in nodes
        ],
        empty="no node is behind" if not all_nodes else "no nodes",
    )


def _rotate(
    name: str, stage: StageName, excepted: list[str] | None, *, folder: KeyFolder, api: str | None, json: bool
) -> None:
    from bettercompute.pki.rotation import Purpose
    from bettercompute.services import rotation_files

    if excepted and stage is StageName.PREPARE:
        output.fail("--except applies only to switch and retire: prepare waits for no node", code=output.EXIT_USAGE)
    purpose = Purpose(name)
    client = output.run(lambda: ApiClient.from_environment(api))
    rotated = output.run(lambda: run_stage(client, folder, purpose, stage, excepted=excepted or ()))
    if moved := ", ".join(rotation_files.files_set_aside(folder)):
        output.note(f"warning: other keys were in the way, and are now {moved}: delete them when the rotation is over")
    if json:
        output.print_json(rotated)
        return
    for key in rotated["keys"]:
        if key["stage"] != "retired":
            output.console.print(
                f"{key['purpose']} {key['key_sha256'][:SHOWN_CHARACTERS]} is {key['stage']}", markup=False
            )
    if rotated["left_behind"]:  # the nodes of --except that would have blocked this stage
        output.note(
            f"left behind: {', '.join(rotated['left_behind'])}; if one of these returns and is refused, "
            "give it a new token (`bcd rejoin`)"
        )
    output.note(f"trust version {rotated['trust_version']} is in force; {_NEXT_STEP[stage]}")
    output.note(f"with several servers, {_ON_OTHER_SERVERS[stage]}; docs/operate/rotation.md has each role's steps")


def run_stage(
    client: ApiClient, folder: KeyFolder, purpose: Purpose, stage: StageName, *, excepted: Sequence[str] = ()
) -> Any:
    """Carry out a stage in the key folder and through the API. Return the API's response."""
    match stage:
        case StageName.PREPARE:
            return _prepare(client, folder, purpose)
        case StageName.SWITCH:
            return _switch(client, folder, purpose, excepted)
        case StageName.RETIRE:
            return _retire(client, folder, purpose, excepted)


def _prepare(client: ApiClient, folder: KeyFolder, purpose: Purpose) -> Any:
    from bettercompute.services import rotation_files
    from bettercompute.system import system_world

    _catch_up(client, folder, purpose, StageName.PREPARE)
    new = rotation_files.prepare(folder, purpose, world=system_world())
    # Only a join-signing key has a companion: the join-encryption key that is rotated with it.
    body = {"public_der": new.public_der.hex(), "companion_der": new.companion_der.hex()}
    return client.post(path_of("pki", "keys", purpose, "prepare"), body)


def _switch(client: ApiClient, folder: KeyFolder, purpose: Purpose, excepted: Sequence[str]) -> Any:
    from bettercompute.services import rotation_files

    _catch_up(client, folder, purpose, StageName.SWITCH)
    key_sha256 = rotation_files.next_key_sha256(folder, purpose)
    body = {"key_sha256": key_sha256, "except_nodes": list(excepted)}
    rotated = client.post(path_of("pki", "keys", purpose, "switch"), body)
    _put_in_place(folder, purpose)
    return rotated


def _retire(client: ApiClient, folder: KeyFolder, purpose: Purpose, excepted: Sequence[str]) -> Any:
    from bettercompute.services import rotation_files

    _catch_up(client, folder, purpose, StageName.RETIRE)
    rotated = client.post(path_of("pki", "keys", purpose, "retire"), {"except_nodes": list(excepted)})
    trusted = [key["key_sha256"] for key in rotated["keys"] if key["stage"] in {"current", "previous"}]
    rotation_files.drop_previous(folder, purpose, trusted=trusted)
    return rotated


def _catch_up(client: ApiClient, folder: KeyFolder, purpose: Purpose, stage: StageName) -> None:
    """Rename the key files to match the database, before `stage` begins.

    For example, a switch that was interrupted after its API request has changed the database, but not yet the files.
    """
    from bettercompute.pki.rotation import KeyStage, RotationStep
    from bettercompute.server.certificate_renewal import issuing_lock
    from bettercompute.services import rotation_files

    rotation_files.require_keys(folder, purpose)
    keys = client.get("/v1/pki/trust")["keys"]
    stages = {key["key_sha256"]: KeyStage(key["stage"]) for key in keys if key["purpose"] == purpose}
    with issuing_lock(folder):
        rotation_files.rename_to_match_database(folder, purpose, stages, before=RotationStep(stage))


def _put_in_place(folder: KeyFolder, purpose: Purpose) -> None:
    """Give the new key's files the names of the key in use, and keep the old key's files as NAME-previous."""
    from bettercompute.server.certificate_renewal import issuing_lock
    from bettercompute.services import rotation_files

    with issuing_lock(folder):  # or a renewal could write the old key's certificate over the new one
        rotation_files.put_in_place(folder, purpose)
