"""Stop operators from gaining secrets by setting node labels.

Labels decide which nodes get a secret, and a caller with a login on a node can read that node's secrets.
"""

from __future__ import annotations

from collections.abc import Mapping

from bettercompute.api.auth import Principal, Role
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import approvers, secrets
from bettercompute.store.database import Queries

__all__ = ["check_labels"]


async def check_labels(queries: Queries, caller: Principal, labels: Mapping[str, str]) -> None:
    """Refuse a label that gives nodes access to a stored secret, if the caller could then read that secret.

    This applies to an operator with a login (the right to run programs on nodes), and only where approvers are set up
    to co-sign commands. Otherwise one token could label a node, and read there the secrets meant for other hosts.
    """
    if not labels or not caller.login or caller.role is Role.ADMIN:
        return
    current = await approvers.current(queries)
    if current is None or not current.approvers.keys:  # approvals are off
        return
    if (found := await secrets.limited_to_any(queries, labels=labels)) is not None:
        secret_name, key = found
        raise refuse(
            Reason.ACCESS_DENIED,
            f"the label {key}={labels[key]} gives nodes the secret {secret_name}, which the token {caller.name} could "
            "then read: set it with an administrator's token, or with one whose login is `none`",
        )
