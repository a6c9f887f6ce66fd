"""Which secret references a command or a spec may contain. A *unit* is a field of a spec's section `host`."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from bettercompute.delivery.selectors import Requirement
from bettercompute.delivery.spec_values import unit_faults
from bettercompute.object_storage import Store
from bettercompute.protocol import messages
from bettercompute.protocol.references import HOST_SECRET_FIELDS, references_in
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.access import Caller, check_login
from bettercompute.services.context import ServiceContext
from bettercompute.services.secrets.references import StoredReference, check_allowed, parse_reference
from bettercompute.store import bmcs, nodes, secrets, stores
from bettercompute.store.database import Queries
from bettercompute.text.quoting import shown

SHOWN_MAX = 5


async def check_references(
    context: ServiceContext,
    queries: Queries,
    payload: messages.ProtoMessage,
    *,
    node_ids: Sequence[str],
    caller: Caller,
) -> None:
    """Refuse a payload with a reference that these nodes would not get, or that the caller may not use.

    Using a secret requires the permission to run scripts, because that permission exposes a node's secrets anyway.
    """
    references = sorted(references_in(payload))
    if not references:
        return
    check_login(caller, root=False)  # refuses a token that may run no programs on nodes
    check_not_of_store(references, context.backup_store)
    await check_no_login_of_store(queries, references)
    if context.signing is None:
        raise refuse(
            Reason.CONFLICT,
            "secrets reach only signed commands, and this installation signs none: set pki.command_signing",
        )
    await check_node_access(queries, references, node_ids=node_ids, allowed=context.allowed_references)


def check_not_of_store(references: Collection[str], store: Store | None) -> None:
    """Refuse a reference to this backup storage's login. A reference has one spelling, so comparing texts is enough."""
    if store is not None and store.authorization in references:
        raise refuse(
            Reason.ACCESS_DENIED,
            f"{store.authorization} opens every customer's backups, so only backups and migrations use it: "
            "store another secret",
        )


async def check_no_login_of_store(queries: Queries, references: Collection[str]) -> None:
    """Refuse a reference to the login of any backup storage that was added through the API."""
    for store in await stores.every(queries, configured=None):
        check_not_of_store(references, store)


async def check_host_units(
    context: ServiceContext,
    queries: Queries,
    wanted: messages.HostSection,
    *,
    held: messages.HostSection,
    node_ids: Sequence[str],
    caller: Caller,
) -> None:
    """Refuse a host unit that the caller may not set or the nodes could not apply. `held` is the current section."""
    check_unit_rights(wanted, held=held, caller=caller)
    for field, unit in wanted.ListFields():
        if field.name in HOST_SECRET_FIELDS:
            if faults := unit_faults(wanted, field.name):
                raise refuse(Reason.BAD_REQUEST, "; ".join(fault.sentence(shown) for fault in faults[:SHOWN_MAX]))
            await check_references(context, queries, unit, node_ids=node_ids, caller=caller)


def check_unit_rights(
    wanted: messages.HostSection, *, held: messages.HostSection, caller: Caller, backup_store: Store | None = None
) -> None:
    """Check that the caller may change the units that refer to secrets. `held` is the current section.

    Any change counts, because a new address alone would send the secret elsewhere. The node checks the values, and the
    broker checks whether the node may have the secret.
    """
    for unit in HOST_SECRET_FIELDS:
        references = references_in(getattr(wanted, unit))
        if not references or getattr(wanted, unit) == getattr(held, unit):
            continue
        # Joining Kubernetes needs root rights: a cluster runs programs as root on its members. A `k8s_join` always
        # names a secret, its token, so every change to it gets here.
        check_login(caller, root=unit == "k8s_join")
        check_not_of_store(references, backup_store)
        added = references - references_in(getattr(held, unit))
        if any("://" not in text for text in added):
            # Do not quote the value: it may be the secret itself.
            raise refuse(
                Reason.BAD_REQUEST,
                f"host.{unit} must name its secret as secret://NAME, because viewers read specs: see `secrets set`",
            )


async def check_node_access(
    queries: Queries, references: Sequence[str], *, node_ids: Sequence[str], allowed: Sequence[str]
) -> None:
    """Refuse a reference that these nodes may not get. `allowed` are the patterns of `[secrets] allow`."""
    names = []
    for text in references:
        check_allowed(text, allowed)
        reference = parse_reference(text)
        if isinstance(reference, StoredReference):
            names.append(reference.name)
    # Only a Vault or environment reference can name a BMC's password: `parse_reference` refuses the stored ones.
    has_external = len(names) < len(references)
    if has_external and (password := await bmcs.password_among(queries, references=references)):
        raise refuse(Reason.ACCESS_DENIED, f"{password} is the password of a BMC, which only `machines` commands use")
    found = {secret.name: secret for secret in await secrets.get_many(queries, names=names)}
    for name in names:
        if name not in found:
            raise refuse(Reason.NOT_FOUND, f"there is no secret {name}: `better-compute secrets set {name}`")
        # A secret with labels is only for the nodes that have all of them.
        required_labels = sorted(found[name].labels.items())
        requirements = tuple(Requirement(key=key, values=(value,)) for key, value in required_labels)
        denied_nodes = await nodes.outside(queries, requirements, node_ids=node_ids) if requirements else []
        if denied_nodes:
            labels = ",".join(f"{key}={value}" for key, value in required_labels)
            more = f" and {len(denied_nodes) - SHOWN_MAX} more" if len(denied_nodes) > SHOWN_MAX else ""
            raise refuse(
                Reason.ACCESS_DENIED,
                f"secret {name} is for nodes with {labels} only, not for {', '.join(denied_nodes[:SHOWN_MAX])}{more}",
            )
