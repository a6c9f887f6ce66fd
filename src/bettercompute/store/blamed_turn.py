"""Define in SQL which turn of a rollout answers for a node's fault, so that all checks of the watch agree.

A *turn* is a rollout's work on one node. It changes that node's whole machine, so the turn of a storage agent also
answers for the VM host beside it. If a machine has had several turns, the last one before the fault answers.

The fragment `{blamed_turn f.node_id f.since}` is a lateral subquery with that turn's row of `workflows`, or with no row
if the machine was unchanged at that time. It takes the arguments `rollout_id`, `watch_ms` and `soak_ms`, and adds:

| column | meaning |
| --- | --- |
| `changed_at` | when the first attempt that may have changed the machine began |
| `is_watched` | the change has succeeded, and no operator has excluded the node |
| `watched_from` | `changed_at`, or the time at which an operator has reopened the ended rollout |
| `watched_until` | the end of the watch time and of a canary's soak; infinite while the turn runs, and after a drain |
| `conditions_before` | the conditions that the faulty node had before the change |
"""

from __future__ import annotations

import re
from typing import Final

__all__: list[str] = []

# A replacement text for `re.sub`: \1 is the column with the node id, and \2 the column with the time of the fault.
_BLAMED_TURN: Final = r"""(
  SELECT turn.*, changed_at,
         -- The retry of a spec ends as `unchanged`, because the first attempt has published it.
         (turn.state = 'succeeded' OR turn.state = 'skipped' AND turn.reason = 'unchanged')
         AND NOT turn.forgiven AS is_watched,
         greatest(changed_at, at_ms((turn.data ->> 'reopened_ms')::bigint)) AS watched_from,
         -- A drained host is empty after its turn, and may get its first VM much later.
         CASE WHEN turn.ended_at IS NULL OR turn.type = 'drain' AND :watch_ms::bigint > 0 THEN 'infinity'
              ELSE greatest(turn.ended_at, turn.soak_restarted_at) + ms(:watch_ms)
                   + CASE WHEN turn.canary THEN ms(:soak_ms) ELSE ms(0) END END AS watched_until,
         coalesce(machine.conditions_before, turn.data -> 'conditions_before', '[]') AS conditions_before
    FROM (SELECT \1 AS node_id, NULL::jsonb AS conditions_before
           UNION ALL
          SELECT beside.node_id, beside.conditions_before FROM rollout_hosts_beside beside
           WHERE beside.rollout_id = :rollout_id AND beside.host_id = \1) machine
   CROSS JOIN LATERAL (
     SELECT * FROM workflows WHERE rollout_id = :rollout_id AND subject = machine.node_id LIMIT 1) turn
   CROSS JOIN coalesce(at_ms((turn.data ->> 'first_change_ms')::bigint), turn.started_at) AS changed_at
   WHERE changed_at <= \2
     -- A turn has changed nothing if its node is still being drained, or has not taken the command.
     AND (turn.data ? 'first_change_ms'
          OR turn.state NOT IN ('waiting', 'skipped') AND NOT turn.data @> '{"phase": "draining"}'
             AND turn.reason NOT IN ('away', 'not-taken', 'expired') AND NOT starts_with(turn.reason, 'rejected-'))
   ORDER BY changed_at DESC, turn.subject = \1 DESC, turn.subject LIMIT 1)"""


def expand(text: str) -> str:
    """Return SQL with this fragment written out."""
    return re.sub(r"\{blamed_turn ([\w.]+) ([\w.]+)\}", _BLAMED_TURN, text)
