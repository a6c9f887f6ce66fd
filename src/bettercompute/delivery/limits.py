"""How many nodes a request may choose. Clients check these limits too, so this module imports nothing."""

from typing import Final

__all__ = ["BATCH_NODES_MAX", "ROLLOUT_NODES_MAX", "SELECTOR_CHARACTERS_MAX", "describe_too_many"]

# The most nodes in a run. One transaction inserts all its commands; a larger fleet takes a rollout.
BATCH_NODES_MAX: Final = 20_000
# The most nodes that a rollout selects. One transaction inserts a small row for each, and commands follow in steps.
ROLLOUT_NODES_MAX: Final = 200_000
# A request's whole query string is limited to 8 KiB.
SELECTOR_CHARACTERS_MAX: Final = 4_096


def describe_too_many(nodes_max: int, *, is_command: bool) -> str:
    """Return the refusal of a selection that has more than `nodes_max` nodes."""
    as_rollout = ", or make it a rollout with --max-concurrency" if is_command and nodes_max == BATCH_NODES_MAX else ""
    return f"the selection has more than {nodes_max} nodes, which is the limit: select fewer{as_rollout}"
