"""Upload the same files to many nodes, a few at a time, and say how each has ended."""

from __future__ import annotations

import re
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from typing import Final

import typer

from bettercompute.cli import confirmation, output, selector_hints
from bettercompute.cli.client import ApiClient
from bettercompute.cli.copy_dialogue import Messages
from bettercompute.cli.copy_exchange import CopyFailed, CopyProgress
from bettercompute.cli.copy_resuming import hint_on_interrupt
from bettercompute.cli.copy_upload import Delivery, Upload
from bettercompute.cli.exit_codes import EXIT_FAILED, EXIT_UNAVAILABLE
from bettercompute.cli.hardware import describe_bytes
from bettercompute.cli.light_command import say
from bettercompute.cli.node_groups import UNCONFIRMED_NODES_MAX
from bettercompute.cli.node_names import fold
from bettercompute.errors import BetterComputeError, Bug

__all__ = ["is_confirmed", "select_nodes", "upload_to_all"]

_LINES_PER_FAILURE_MAX: Final = 10
# Stands for the node's name in an outcome. No path has this character.
_NODE_PLACEHOLDER: Final = "\0"


@dataclass(frozen=True, slots=True)
class _Outcome:
    """How a copy ended. It lacks the node's name, so that equal outcomes share a line."""

    has_failed: bool
    was_reached: bool
    """False: the tunnel to the node was refused or lost."""
    lines: tuple[str, ...]


def select_nodes(api: ApiClient, selector: str | None) -> list[str]:
    """Return the nodes that a script would run on for this selector, or for `--all` if it is None."""
    targets = {"all": True} if selector is None else {"selector": selector}
    # The script is only a placeholder: a preview runs nothing.
    script = {"kind": "script.run", "payload": {"argv": ["true"]}}
    return [node["node_id"] for node in selector_hints.post(api, "/v1/commands/preview", script | targets)["nodes"]]


def is_confirmed(plan: Upload, nodes: Sequence[str], *, yes: bool) -> bool:
    """Ask on a terminal before a copy to very many nodes."""
    if len(nodes) <= UNCONFIRMED_NODES_MAX or not confirmation.should_prompt(yes=yes):
        return True
    try:
        confirmation.confirm_nodes(f"{plan.title} goes to {len(nodes):,} nodes: {fold(nodes)[:500]}", len(nodes))
    except typer.Exit, typer.Abort:
        return False
    return True


def upload_to_all(api: ApiClient, nodes: Sequence[str], plan: Upload, *, at_once: int) -> int:
    """Copy to every node, print a summary, and return an exit code as `better-compute script` does."""
    size = plan.size
    progress = CopyProgress(f"{plan.title}  0 of {len(nodes):,} nodes", size * len(nodes))

    def deliver(node: str) -> _Outcome:
        delivery, messages = Delivery(plan, progress), Messages()
        try:
            delivery.run(api, node, messages.add)
        except Bug:
            raise
        except (BetterComputeError, OSError) as error:
            progress.forgo(size - delivery.done_bytes)  # take the unsent bytes out of the total
            lines = [line.removeprefix("error: ") for line in messages.lines()[-_LINES_PER_FAILURE_MAX:]]
            lines.append(error.message if isinstance(error, BetterComputeError) else str(error))
            # Match the node's name only as a whole word, and not as part of a path or a longer name.
            name = re.compile(rf"(?<![\w./-]){re.escape(node)}(?![\w./-])")
            was_reached = isinstance(error, CopyFailed | OSError)
            nameless_lines = tuple(name.sub(_NODE_PLACEHOLDER, line) for line in lines)
            return _Outcome(has_failed=True, was_reached=was_reached, lines=nameless_lines)
        return _Outcome(has_failed=False, was_reached=True, lines=(_describe_success(delivery),))

    nodes_by_outcome: dict[_Outcome, list[str]] = {}
    with hint_on_interrupt(resumes=plan.resumes), ThreadPoolExecutor(at_once) as pool:
        running = {pool.submit(deliver, node): node for node in nodes}
        for ended, future in enumerate(as_completed(running), start=1):
            nodes_by_outcome.setdefault(future.result(), []).append(running[future])
            progress.name = f"{plan.title}  {ended:,} of {len(nodes):,} nodes"
            progress.add(0)  # redraw with the new name
    progress.end()
    return _summarize(nodes_by_outcome, total=len(nodes))


def _describe_success(delivery: Delivery) -> str:
    if not delivery.found_bytes:
        return f"sent {describe_bytes(delivery.sent_bytes)}"
    already_there = f"{describe_bytes(delivery.found_bytes)} were already there"
    return f"sent {describe_bytes(delivery.sent_bytes) if delivery.sent_bytes else 'nothing'}; {already_there}"


def _summarize(nodes_by_outcome: dict[_Outcome, list[str]], *, total: int) -> int:
    commonest_first = sorted(nodes_by_outcome.items(), key=lambda item: (-len(item[1]), min(item[1])))
    succeeded = 0
    for outcome, nodes in commonest_first:
        if not outcome.has_failed:
            succeeded += len(nodes)
            output.console.print(f"{fold(nodes)}: {outcome.lines[0]}")
    say(f"{succeeded} of {total} succeeded")
    # Failures come last, so that they stay on the screen.
    for outcome, nodes in commonest_first:
        if not outcome.has_failed:
            continue
        names = fold(nodes)  # such as web-[1-40]
        for line in outcome.lines:
            named = line.replace(_NODE_PLACEHOLDER, names)
            output.error_console.print(output.one_line(f"{names}: {named}"), style="red")
    if succeeded == total:
        return 0
    say("the same command tries again, and sends of large files only what is missing")
    return EXIT_FAILED if any(outcome.was_reached for outcome in nodes_by_outcome) else EXIT_UNAVAILABLE
