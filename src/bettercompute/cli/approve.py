"""`better-compute approve BATCH`: review what a batch would do, and sign it.

A *batch* is the commands of one run. Its *scope* is the list of those commands, and the *scope root* is the hash over
them that an approver signs. Its *pace* is how fast the commands are sent to the nodes.

Everything that is signed is computed here, from the bytes that the nodes will get, so the API cannot show one thing and
have another signed. Only the pace and the affected customers are taken on trust. See docs/operate/approvals.md.
"""

from __future__ import annotations

import base64
import json as json_module
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from bettercompute.cli import approver_keys, output, script_payload
from bettercompute.cli.approver_keys import KeyFile
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.options import Api, Json
from bettercompute.cli.tables import Column
from bettercompute.cli.tiers import tier_names
from bettercompute.cli.times import relative

if TYPE_CHECKING:
    from bettercompute.pki.review import Review

NODES_SHOWN_MAX = 50
PAYLOADS_SHOWN_MAX = 5


def approve(
    batch: Annotated[str | None, typer.Argument(help="The batch. Default: list those awaiting approval.")] = None,
    key: KeyFile = None,
    refuse: Annotated[bool, typer.Option("--refuse", help="Refuse the batch: none of it will run.")] = False,
    reason: Annotated[str, typer.Option("--why", "--reason", help="Why it is refused.")] = "",
    everything: Annotated[bool, typer.Option("--full", "--all", help="Show every node and every payload.")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Sign without a confirmation prompt.")] = False,
    api: Api = None,
    json: Json = False,
) -> None:
    """Show what a batch of destructive commands would do, and sign it with your approver key."""
    client = output.run(lambda: ApiClient.from_environment(api))
    if batch is None:
        _list_waiting_batches(client, json=json)
        return
    if refuse:
        if not reason:
            output.fail("--refuse needs --why: the person who asked for the run will see it", code=output.EXIT_USAGE)
        refused = output.run(lambda: client.post(path_of("approvals", batch, "refusal"), {"reason": reason}))
        if json:
            output.print_json(refused)
        else:
            output.note(f"batch {batch} is refused: none of it will run")
        return
    pending = output.run(lambda: client.get(path_of("approvals", batch)))
    if pending["state"] != "waiting":
        output.fail(f"batch {batch} is {pending['state']}: there is nothing to approve", code=output.EXIT_USAGE)
    private_key = approver_keys.read(key)
    review = output.run(lambda: _build_review(client, pending))
    _print_review(review, pending, everything=everything)
    # Nobody may sign payloads that were not shown. A batch for bare-metal machines is always shown in full.
    has_shown_all_payloads = everything or review.machines or len(review.payloads) <= PAYLOADS_SHOWN_MAX
    if not has_shown_all_payloads:
        output.fail(
            f"the batch has {len(review.payloads)} payloads: read them all, with --full", code=output.EXIT_USAGE
        )
    approver_keys.confirm("Approve exactly this?", yes=yes)
    approved = output.run(
        lambda: client.post(path_of("approvals", batch, "signatures"), _signature(review, private_key))
    )
    if json:
        output.print_json(approved)
        return
    signature_count, required = len(approved["approved_by"]), approved["approvals_required"]
    if approved["state"] == "approved":
        output.note(f"approved: {signature_count} of {required} have signed, the commands are released")
    else:
        output.note(f"signed: {signature_count} of {required}; the commands wait for {required - signature_count} more")


def _list_waiting_batches(client: ApiClient, *, json: bool) -> None:
    waiting = output.run(lambda: client.get("/v1/approvals"))
    if json:
        output.print_json_lines(waiting)
        return
    output.print_table(
        (
            "batch",
            "kind",
            "commands",
            "asked by",
            Column(name="expires", show=relative),
            Column(name="approved by", show=lambda names: "nobody" if names == "-" else names),
            Column(name="of", show=lambda count: f"{count} needed"),
        ),
        [
            (
                item["batch_id"],
                item["kind"],
                item["scope_size"],
                item["asked_by"],
                item.get("expires_at") or item["not_after"],
                output.cell(item["approved_by"]),
                item["approvals_required"],
            )
            for item in waiting
        ],
        order=("batch", "kind", "approved by", "of", "expires", "commands", "asked by"),
        empty="no batches are awaiting approval",
    )


def _build_review(client: ApiClient, pending: dict[str, Any]) -> Review:
    """Fetch the batch's commands and decode them here. `review` refuses them unless they add up to the scope root."""
    from bettercompute.pki.review import OfferedCommand, review

    commands = [
        OfferedCommand(
            command_id=item["command_id"],
            node_id=item["node_id"],
            kind=item["kind"],
            body=base64.b64decode(item["body"]),
            machine=item.get("machine", ""),
        )
        for item in client.pages(path_of("approvals", pending["batch_id"], "scope"))
    ]
    return review(
        batch_id=pending["batch_id"],
        scope_root=bytes.fromhex(pending["scope_root"]),
        not_after_ms=pending["not_after_ms"],
        commands=commands,
    )


def _signature(review: Review, key: Any) -> dict[str, str]:
    from bettercompute.pki import signatures
    from bettercompute.protocol.envelopes import batch_approval_input

    signature = signatures.sign(key, batch_approval_input(review.approval, trust_domain=review.trust_domain))
    return {"signature": base64.b64encode(signature.SerializeToString()).decode()}


def _print_review(review: Review, pending: dict[str, Any], *, everything: bool) -> None:
    """Print the batch on standard error, where the confirmation prompt follows."""
    from bettercompute.cli import machine_review
    from bettercompute.cli.durations import format_age

    approval = review.approval
    printable = partial(output.printable, keep="")  # a name must not fake a line of output
    tiers = sorted({tier for kind in review.kinds for tier in kind.destructive_tiers})
    count, noun = (len(review.machines), "machine") if review.machines else (len(review.node_ids), "node")
    output.note(f"You are asked to approve batch {printable(approval.batch_id)}.")
    output.note(f"  kind       {', '.join(kind.name for kind in review.kinds)}: {tier_names(tiers)}")
    output.note(
        f"  commands   {approval.scope_size}, on {output.pluralize(count, noun)} of {printable(review.trust_domain)}"
    )
    if review.machines:
        for line in machine_review.describe(review.machines):
            output.note(printable(line))
    else:
        _print_nodes_and_payloads(review, everything=everything)
    if affects := pending.get("affects"):
        output.note(f"  affects    {printable(affects)}")
    output.note(f"  asked by   {printable(', '.join(review.issued_by))}, at {_format_time(review.issued_at_ms)}")
    begins = f"not before {_format_time(review.not_before_ms)}, and " if review.not_before_ms > 0 else ""
    output.note(f"  begins     {begins}until {_format_time(approval.not_after_ms)} at the latest")
    output.note(f"  may run    {format_age(review.timeout_ms)} on each node")
    signers = printable(", ".join(pending["approved_by"])) or "nobody yet"
    for name, text in _describe_pace(pending).items():
        output.note(f"  {name:<9}  {printable(text)}")
    output.note(f"  approved   by {signers}; {pending['approvals_required']} required")
    output.note(f"  scope root {approval.scope_root.hex()}")


def _print_nodes_and_payloads(review: Review, *, everything: bool) -> None:
    nodes_shown = len(review.node_ids) if everything else NODES_SHOWN_MAX
    payloads_shown = len(review.payloads) if everything else PAYLOADS_SHOWN_MAX
    names = output.printable(", ".join(review.node_ids[:nodes_shown]), keep="")
    more = len(review.node_ids) - nodes_shown
    output.note(f"  nodes      {names}" + (f" and {more} more: --full names them" if more > 0 else ""))
    for payload, count in review.payloads[:payloads_shown]:
        count_note = f"  ({count} of them)" if len(review.payloads) > 1 else ""
        for name, text in _describe_payload(review.kind.name, payload).items():
            # Indent the further lines of a value by 13 spaces, to align them with its first line.
            indented = ("\n" + " " * 13).join(text.splitlines())
            output.note(f"  {name:<9}  {indented}{count_note}")
    if len(review.payloads) > payloads_shown:
        output.note(f"  payload    and {len(review.payloads) - payloads_shown} other payloads: --full shows them")


def _describe_pace(pending: dict[str, Any]) -> dict[str, str]:
    from bettercompute.text.quantities import format_duration

    pace = pending.get("pace")
    if pace is None:  # the control plane enforces no pace; with `stepwise`, the requester's CLI releases each step
        in_steps = f"in steps, paced by {pending['asked_by']} without limits: possibly all at once, and after failures"
        return {"sent": in_steps if pending["stepwise"] else "to all nodes at once"}
    failures = pace["max_failures"]
    soak = f", then a soak of {format_duration(pace['soak_ms'])}" if pace["soak_ms"] else ", without a soak"
    return {
        "sent": f"to {output.pluralize(pace['max_concurrency'], 'node')} at once; the control plane enforces the pace",
        "halts": f"after more than {output.pluralize(failures, 'failure')}" if failures else "at the first failure",
        "canaries": f"{pace['canaries']} first{soak}" if pace["canaries"] else "none",
        "window": pace["window"] or "any time",
        "pause": f"{format_duration(pace['pause_ms'])} between nodes" if pace.get("pause_ms") else "none",
        "watch": f"{format_duration(pace['watch_ms'])} after each node" if pace.get("watch_ms") else "none",
    }


def _describe_payload(kind: str, payload: Any) -> dict[str, str]:
    from google.protobuf.json_format import MessageToDict

    fields = MessageToDict(payload, preserving_proto_field_name=True, always_print_fields_with_no_presence=True)
    if kind in script_payload.KINDS:
        return script_payload.describe(fields)
    return {"payload": json_module.dumps(fields, ensure_ascii=True)}


def _format_time(time_ms: int) -> str:
    from datetime import UTC, datetime

    return datetime.fromtimestamp(time_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
