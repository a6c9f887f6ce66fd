"""Labels decide which nodes get a secret, so a caller who can read a node's secrets may not hand those labels out."""

from __future__ import annotations

from collections.abc import Mapping

from bettercompute.api.auth import Principal, Role
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import approvers, secrets
from bettercompute.store.database import Queries

__all__ = ["check_labels"]


async def check_labels(queries: Queries, caller: Principal, labels: Mapping[str, str]) -> None:
    """With approvers in force, an operator with a login may not set a label that restricts a stored secret.

    Otherwise one token could bring the secrets of closed hosts to a machine where it runs programs.
    """
    if not labels or not caller.login or caller.role is Role.ADMIN:
        return
    current = await approvers.current(queries)
    if current is None or not current.approvers.keys:
        return
    if (found := await secrets.limited_to_any(queries, labels=labels)) is not None:
        name, key = found
        raise refuse(
            Reason.ACCESS_DENIED,
            f"the label {key}={labels[key]} gives nodes the secret {name}, which the token {caller.name} could then "
            "read: set it with an administrator's token, or with one whose login is `none`",
        )
