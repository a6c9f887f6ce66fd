"""`better-compute pki approvers`: who may approve destructive batches, and how that set changes.

An *approver set* has the approvers' public keys, the *threshold* of signatures that a batch needs, and the *tiers*
(classes of commands) that need approval. Its *epoch* is its version number. A node still runs
`unbatched_per_hour` destructive commands an hour without an approval.

Approvers make their keys themselves, hand out the public halves, and sign with the private ones here; only signatures
are sent. See docs/operate/approvals.md.
"""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Annotated, Any

import typer

from bettercompute.cli import approver_keys, output
from bettercompute.cli.approver_keys import KeyFile
from bettercompute.cli.client import ApiClient
from bettercompute.cli.options import Api, Json
from bettercompute.cli.tiers import TIERS, tier_names
from bettercompute.cli.times import dated

app = typer.Typer(no_args_is_help=True, help="Who may approve destructive batches.")

# How much of a key id (`kid`, the public key's SHA-256 in hex) is shown.
KID_CHARACTERS = 16

Yes = Annotated[bool, typer.Option("--yes", help="Sign without a confirmation prompt.")]


@app.command()
def keygen(
    out: Annotated[Path, typer.Option("--out", help="The key file to create; FILE.pub is for the administrator.")],
    json: Json = False,
) -> None:
    """Create your approver key. Keep it to yourself."""
    public = output.run(lambda: approver_keys.make(out))
    kid = _kid_of(approver_keys.read_public(public))
    if json:
        output.print_json({"key": str(out), "public": str(public), "kid": kid})
        return
    output.console.print(f"made {out} and {public}, key id {kid[:KID_CHARACTERS]}", markup=False)
    output.note("keep a copy offline; hand the administrator the .pub file: pki approvers propose --approver NAME=FILE")


@app.command("show")
def show(api: Api = None, json: Json = False) -> None:
    """Show the current approver set and the proposed one."""
    sets = output.run(lambda: ApiClient.from_environment(api).get("/v1/approvers"))
    if json:
        output.print_json(sets)
        return
    if sets["current"] is None and sets["proposed"] is None:
        output.note("there are no approvers: no command needs an approval")
    for approver_set in (sets["current"], sets["proposed"]):
        if approver_set is not None:
            _print_set(approver_set)


@app.command()
def propose(
    approver: Annotated[
        list[str] | None, typer.Option("--approver", metavar="NAME=FILE", help="An approver's .pub file; repeat it.")
    ] = None,
    threshold: Annotated[int, typer.Option(help="How many different approvers must sign.")] = 0,
    tier: Annotated[
        list[str] | None, typer.Option("--tier", help=f"The tiers that need approval: {', '.join(TIERS)}; repeat it.")
    ] = None,
    unbatched_per_hour: Annotated[
        int, typer.Option(help="How many destructive commands an hour a node runs without approval.")
    ] = 0,
    nobody: Annotated[bool, typer.Option("--nobody", help="Turn approvals off: an empty set.")] = False,
    why: Annotated[str, typer.Option(help="For the audit log.")] = "",
    api: Api = None,
    json: Json = False,
) -> None:
    """Propose a new approver set. Replacing a set needs signatures from its current approvers."""
    if (nobody and approver) or not (nobody or approver):
        output.fail(
            "name the approvers: --approver NAME=FILE for each member of the new set, or --nobody",
            code=output.EXIT_USAGE,
        )
    body: dict[str, Any] = {
        "approvers": [_parse_approver(text) for text in approver or []],
        "threshold": threshold,
        "tiers": [] if nobody else [_parse_tier(name) for name in tier or TIERS],
        "unbatched_per_hour": unbatched_per_hour,
        "why": why,
    }
    client = output.run(lambda: ApiClient.from_environment(api))
    sets = output.run(lambda: client.post("/v1/approvers/proposal", body))
    _print_sets(sets, json=json)
    if sets["proposed"] is None:  # the first set is in force at once
        _warn_of_risks(before=None, after=sets["current"])
    else:
        _warn_of_risks(before=sets["current"], after=sets["proposed"])


@app.command()
def sign(
    key: KeyFile = None,
    current: Annotated[
        bool, typer.Option("--current", help="Sign the current set, for nodes that still trust an earlier one.")
    ] = False,
    yes: Yes = False,
    api: Api = None,
    json: Json = False,
) -> None:
    """Show the proposed set, and sign it with your key."""
    from bettercompute.pki import signatures

    client = output.run(lambda: ApiClient.from_environment(api))
    sets = output.run(lambda: client.get("/v1/approvers"))
    target = sets["current" if current else "proposed"]
    if target is None:
        problem = "there is no current approver set" if current else "no approver set is proposed"
        output.fail(f"{problem}: `pki approvers propose` proposes one", code=output.EXIT_USAGE)
    private_key = approver_keys.read(key)
    set_to_sign = output.run(lambda: _build_set(target))
    output.note(f"You are asked to sign the approver set of epoch {target['epoch']} of {sets['trust_domain']}.")
    if current:  # the API does not return the earlier sets, so there is nothing to compare it with
        output.note("  It replaces the earlier set on each node that still trusts one.")
        output.note(f"  approvers: {', '.join(map(_name_with_key_id, target['approvers'])) or 'nobody'}")
    else:
        _print_change(sets["current"], target)
    _print_rules(target)
    _warn_of_risks(sets["current"], target)
    approver_keys.confirm("Sign this set?", yes=yes)
    signature = signatures.sign(private_key, set_to_sign.signing_input(trust_domain=sets["trust_domain"]))
    body = {"epoch": target["epoch"], "signature": base64.b64encode(signature.SerializeToString()).decode()}
    _print_sets(output.run(lambda: client.post("/v1/approvers/signatures", body)), json=json)


@app.command()
def withdraw(api: Api = None, json: Json = False) -> None:
    """Withdraw the proposed set."""
    client = output.run(lambda: ApiClient.from_environment(api))
    _print_sets(output.run(lambda: client.delete("/v1/approvers/proposal")), json=json)


def _print_sets(sets: dict[str, Any], *, json: bool) -> None:
    if json:
        output.print_json(sets)
        return
    for approver_set in (sets["current"], sets["proposed"]):
        if approver_set is not None:
            _print_set(approver_set)
    if sets["proposed"] is not None:
        output.note(
            f"{sets['proposed']['signatures_missing']} more of the current approvers must sign it: "
            "better-compute pki approvers sign --key FILE"
        )


def _print_set(approver_set: dict[str, Any]) -> None:
    output.print_facts(
        {
            "set": f"epoch {approver_set['epoch']}, {approver_set['state']}",
            "approvers": ", ".join(_name_with_key_id(approver) for approver in approver_set["approvers"]) or "nobody",
            "threshold": approver_set["threshold"] or None,
            "approve": tier_names(approver_set["tiers"]),
            "unbatched": f"{approver_set['unbatched_per_hour']} per hour per node"
            if approver_set["approvers"]
            else None,
            "signed by": ", ".join(kid[:KID_CHARACTERS] for kid in approver_set["signed_by"]),
            "proposed": f"by {approver_set['proposed_by']}, {dated(approver_set['proposed_at'])}",
            "why": approver_set["why"],
        }
    )


def _print_change(before: dict[str, Any] | None, after: dict[str, Any]) -> None:
    """Print the approvers that the proposed set adds, removes and keeps."""
    old_names = (
        {} if before is None else {approver["kid"]: _name_with_key_id(approver) for approver in before["approvers"]}
    )
    new_names = {approver["kid"]: _name_with_key_id(approver) for approver in after["approvers"]}
    output.note(f"  added:   {', '.join(name for kid, name in new_names.items() if kid not in old_names) or 'nobody'}")
    output.note(f"  removed: {', '.join(name for kid, name in old_names.items() if kid not in new_names) or 'nobody'}")
    output.note(f"  kept:    {', '.join(name for kid, name in new_names.items() if kid in old_names) or 'nobody'}")


def _print_rules(approver_set: dict[str, Any]) -> None:
    if not (count := len(approver_set["approvers"])):
        output.note("  From then on NO command needs an approval.")
        return
    output.note(f"  {approver_set['threshold']} of {count} must approve: {tier_names(approver_set['tiers'])}")
    output.note(f"  each node runs {approver_set['unbatched_per_hour']} an hour without an approval")


def _warn_of_risks(before: dict[str, Any] | None, after: dict[str, Any]) -> None:
    if not after["approvers"]:
        return
    if after["threshold"] == len(after["approvers"]):
        output.note(
            "warning: this set needs every one of its keys. If one is lost, nothing can be approved, and the set can "
            "be neither changed nor turned off. Propose more approvers than the threshold"
        )
    if before is not None and _can_void_approvals(before, after):
        output.note(
            "warning: nodes will refuse approved runs that lack enough signatures of this set. Let scheduled runs "
            "and rollouts finish before it takes effect, or start them again afterwards"
        )


def _can_void_approvals(before: dict[str, Any], after: dict[str, Any]) -> bool:
    """Return whether signatures that satisfy the set `before` may be too few for the set `after`."""
    kept = {approver["kid"] for approver in after["approvers"]}
    is_any_removed = any(approver["kid"] not in kept for approver in before["approvers"])
    return is_any_removed or bool(after["threshold"] > before["threshold"])


def _build_set(fields: dict[str, Any]) -> Any:
    """Build the set from the displayed fields, so that approvers sign what they see, not bytes from the API."""
    from bettercompute.pki import quorum

    keys = [base64.b64decode(approver["public_key"]) for approver in fields["approvers"]]
    for approver, spki in zip(fields["approvers"], keys, strict=True):
        if _kid_of(spki) != approver["kid"]:
            output.fail(f"the key of {_name_with_key_id(approver)} does not match its key id", code=output.EXIT_USAGE)
    if not keys:
        return quorum.ApproverSet(epoch=fields["epoch"], keys=(), threshold=0, tiers=())
    return quorum.make_approver_set(
        keys,
        epoch=fields["epoch"],
        threshold=fields["threshold"],
        tiers=fields["tiers"],
        unbatched_per_hour=fields["unbatched_per_hour"],
    )


def _parse_approver(text: str) -> dict[str, str]:
    name, _, file = text.partition("=")
    if not name or not file:
        output.fail(f"--approver {text!r}: write NAME=FILE, the approver's .pub file", code=output.EXIT_USAGE)
    return {"name": name, "public_key": base64.b64encode(approver_keys.read_public(Path(file))).decode()}


def _parse_tier(name: str) -> int:
    if name not in TIERS:
        output.fail(f"--tier {name!r}: choose from {', '.join(TIERS)}", code=output.EXIT_USAGE)
    return TIERS[name]


def _name_with_key_id(approver: dict[str, Any]) -> str:
    kid = approver["kid"][:KID_CHARACTERS]
    name = output.printable(approver["name"], keep="")  # a name must not fake a line of output
    return f"{name} ({kid})" if name else kid


def _kid_of(spki: bytes) -> str:
    import hashlib

    return hashlib.sha256(spki).hexdigest()
