"""Match nodes against selectors and tokens' scopes in SQL. This decides access, so statements share one text.

A statement includes that text through a *fragment*: a placeholder in braces, which `expand` replaces. A token's *scope*
is the labels that a node must have for the token to access it.

| fragment | stands for | its arguments come from |
| --- | --- | --- |
| `{selector_matches}` | the row `n` of `nodes` meets every requirement | `selector_arguments` |
| `{outside_scope a.node_id}` | that node lacks a label of the scope | `scope_arguments` |
| `{outside_stored_scope a.node_id c.label_scope}` | the same, for a scope in a column | |
| `{node_fields}` | the branches of a CASE with the value of each of `NODE_FIELDS` for `n` | |
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any, Final

from bettercompute.delivery.selectors import NODE_FIELDS, Requirement

__all__ = ["NODE_FIELD_BRANCHES", "expand", "scope_arguments", "selector_arguments"]

NODE_FIELD_BRANCHES: Final = " ".join(f"WHEN '{name}' THEN {field.sql}" for name, field in NODE_FIELDS.items())

# A node matches if it fails no requirement. `held.value` is the node's value for a requirement's key, or NULL. It
# *fits* if it exists and is in `value_set` (NULL: any value). The node fails if that fit equals `negated`.
# OFFSET 0 keeps PostgreSQL from looking the label up again for each use of `held.value`.
_SELECTOR_MATCHES: Final = """NOT EXISTS (
  SELECT FROM unnest(:keys::text[], :sources::text[], :value_sets::text[], :negations::boolean[])
              AS wanted (key, source, value_set, negated)
   CROSS JOIN LATERAL (
     SELECT CASE WHEN wanted.source <> 'field'
                 THEN (SELECT l.value FROM node_labels l
                        WHERE l.node_id = n.node_id AND l.source = wanted.source AND l.key = wanted.key)
                 ELSE CASE wanted.key {node_fields} END END AS value OFFSET 0) held
   WHERE (held.value IS NOT NULL AND (wanted.value_set IS NULL OR wanted.value_set::jsonb ? held.value))
         = wanted.negated)"""
# A replacement text for `re.sub` in `expand`: \1 is the column with the node id, and \2 the column with a stored scope.
_LACKS_A_LABEL: Final = r"""EXISTS (
  SELECT FROM {wanted}
   WHERE NOT EXISTS (
           SELECT FROM node_labels l
            WHERE l.node_id = \1{of_source} AND l.key = wanted.key AND l.value = wanted.value))"""
_OUTSIDE_SCOPE: Final = _LACKS_A_LABEL.format(
    wanted="unnest(:keys::text[], :sources::text[], :label_values::text[]) AS wanted (key, source, value)",
    of_source=" AND l.source = wanted.source",
)
_OUTSIDE_STORED_SCOPE: Final = _LACKS_A_LABEL.format(wanted=r"jsonb_each_text(\2) AS wanted (key, value)", of_source="")


def expand(text: str) -> str:
    """Return SQL with its fragments written out."""
    text = re.sub(r"\{outside_scope ([\w.]+)\}", _OUTSIDE_SCOPE, text)
    text = re.sub(r"\{outside_stored_scope ([\w.]+) ([\w.]+)\}", _OUTSIDE_STORED_SCOPE, text)
    return text.replace("{selector_matches}", _SELECTOR_MATCHES).replace("{node_fields}", NODE_FIELD_BRANCHES)


def selector_arguments(requirements: Sequence[Requirement]) -> dict[str, Any]:
    """Return the arguments of `{selector_matches}`."""
    return {
        "keys": [item.key for item in requirements],
        "sources": [item.source.value for item in requirements],
        "value_sets": [None if item.values is None else json.dumps(item.values) for item in requirements],
        "negations": [item.negated for item in requirements],
    }


def scope_arguments(labels: Sequence[Requirement]) -> dict[str, Any]:
    """Return the arguments of `{outside_scope}`. Each requirement has a single value."""
    return {
        "keys": [item.key for item in labels],
        "sources": [item.source.value for item in labels],
        "label_values": [item.values[0] if item.values else "" for item in labels],
    }
