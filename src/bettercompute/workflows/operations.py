"""The ids of operations that have no row. See docs/integrate/api.md, "Operations".

An operation is a request whose progress a client can poll. These ones are not stored in the database. Their id is
`KIND:VERSION:WANTED:SUBJECT`: the subject is the instance, customer or backup, the version is a time, and `WANTED` is
the expected result. The operation's state follows from comparing the id with the subject's present state.
"""

from __future__ import annotations

from bettercompute.protocol import messages

__all__: list[str] = []


def id_for_spec_change(entry: messages.InstanceSpec) -> str:
    """Return the operation of an instance's last change."""
    # `rebuilds` rises with each rebuild, so it identifies the root disk. After a cancel, either disk may remain.
    wanted = str(entry.state) if entry.rebuild_cancelled else f"{entry.state}-{entry.rebuilds}"
    return f"spec:{entry.changed_at_ms}:{wanted}:{entry.instance_id}"


def spec_matches_operation(entry: messages.InstanceSpec, wanted: str) -> bool:
    """Return whether a spec has the power state and the root disk that an operation has asked for."""
    return wanted in (str(entry.state), f"{entry.state}-{entry.rebuilds}")


def id_for_suspension(name: str, state: str, *, since_ms: int) -> str:
    """Return the operation that suspends or resumes a customer."""
    # An id must have no slash. `=` can stand for it, because no customer's name contains `=`.
    return f"suspension:{since_ms}:{state}:{name.replace('/', '=')}"


def id_for_password_change(command_id: str, instance_id: str) -> str:
    """Return the operation in which a guest agent sets a password."""
    return f"password:0:{command_id}:{instance_id}"


def id_for_verification(image: str, *, verified_at_ms: int | None) -> str:
    """Return the operation that verifies a backup, which succeeds when the backup gets a later time than this."""
    return f"verification:{verified_at_ms or 0}::{image}"
