"""`/v1/nodes`: list, show and label nodes, and provision identities without a join token."""

from __future__ import annotations

import base64
from inspect import Parameter, Signature
from typing import Annotated, Any, Literal

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from fastapi import APIRouter, Depends, Query
from pydantic import Field

from bettercompute.api import callers, hosts, label_scopes
from bettercompute.api.context import Context
from bettercompute.api.id_prefixes import ScopedNodeId
from bettercompute.api.paging import PAGE_ROWS, AfterNode, Limit, Page, SelectorQuery, next_cursor
from bettercompute.api.schemas import labels_of, node_detail, node_fields
from bettercompute.api.secret_labels import check_labels
from bettercompute.delivery.selectors import NODE_FIELDS, Requirement
from bettercompute.models.fields import AnyCase, Body, LowerText, Storable, Text
from bettercompute.models.model import Model
from bettercompute.models.nodes import LabelsAnswer, LabelsRequest, NodeDetail, NodeShape
from bettercompute.pki.identity import UNREADABLE, check_role
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import nodes as services
from bettercompute.services import selector_keys
from bettercompute.services.allowed_kinds import parse_allowed_kinds
from bettercompute.services.unknown_node import no_node
from bettercompute.store import attestation, conditions, controller_runs, inventory, nodes
from bettercompute.store.slices import paced_slices

CSR_PEM_CHARACTERS_MAX = 16_384
_SHAPES_PER_SLICE = 100

router = APIRouter(prefix="/v1/nodes", tags=["nodes"])


class ProvisionRequest(Body):
    """A certificate request for provisioning a node identity."""

    csr_pem: Annotated[str, Field(max_length=CSR_PEM_CHARACTERS_MAX), Storable]
    """A PKCS #10 certificate request for the node's key, in PEM."""
    site: LowerText | None = None
    """The site of the node. Null: the site of the control plane."""
    role: LowerText = "node"
    """What the daemon will be: `node`, `site`, `storage` or `ramdisk`."""
    replace: bool = False
    """Replace the identity of an existing node: its certificates are revoked and its session ends."""
    allowed_kinds: Annotated[list[Text], Field(max_length=64)] | None = None
    """The only kinds of command that the node is sent. Null: all. Tunnels and specs are not limited."""


class ProvisionAnswer(Model):
    """The data that `nodes provision` writes to disk next to the key."""

    node_id: str
    """The node that the certificate names."""
    chain_pem: str
    """The node's certificate, followed by its issuer's."""
    serving_ca_pem: str
    """The authority by which the node recognizes gateways."""
    trust_bundle_base64: str
    """The signed trust bundle, with which the node verifies commands and specs."""
    identity: dict[str, Any]
    """The content of the daemon's identity file. Write it as JSON, unchanged."""


def _node_filters(**wanted: str | None) -> tuple[Requirement, ...]:
    """Convert query parameters named after node fields into selector requirements."""
    return tuple(
        Requirement(key=name, values=(NODE_FIELDS[name].check(value),))
        for name, value in wanted.items()
        if value is not None
    )


# FastAPI derives query parameters from the signature, so declare one for each node field.
_node_filters.__signature__ = Signature(  # type: ignore[attr-defined] # `inspect` honours this attribute
    [
        Parameter(
            name,
            Parameter.KEYWORD_ONLY,
            default=None,
            annotation=Annotated[
                (Annotated[Literal[field.values], AnyCase] if field.values else Text) | None,
                Query(description=f"Only nodes with this {name}."),
            ],
        )
        for name, field in NODE_FIELDS.items()
    ]
)

NodeFilters = Annotated[tuple[Requirement, ...], Depends(_node_filters)]
"""A route's parameter: the requirements of the query parameters `state`, `site` and `role`."""


@router.get("")
async def list_nodes(
    context: Context,
    caller: callers.FilteredViewerOrCustomer,
    filters: NodeFilters,
    after: AfterNode = None,
    limit: Limit = PAGE_ROWS,
    selector: SelectorQuery = None,
) -> Page[NodeShape]:
    """List nodes in the order of their ids."""
    requirements = [*label_scopes.requirements(caller), *filters]
    if selector is not None:
        requirements += await selector_keys.parse_for_nodes(context.database, selector)
    page = await nodes.list_page(context.database, after=after or "", page_size=limit, requirements=requirements)
    host_by_node = await hosts.read(context.database, [node.node_id for node in page])
    now_ms = await controller_runs.now_ms(context.database)
    items: list[NodeShape] = []
    async for chunk in paced_slices(page, _SHAPES_PER_SLICE):
        items += [NodeShape(**node_fields(node, host=host_by_node.get(node.node_id), now_ms=now_ms)) for node in chunk]
    return Page(items=items, next=next_cursor(page, limit, lambda last: last.node_id))


@router.get("/{node_id}")
async def get_node(
    node_id: ScopedNodeId,
    context: Context,
    caller: callers.ScopedViewer,
) -> NodeDetail:
    """Return one node with its conditions and inventory."""
    node = await nodes.get(context.database, node_id=node_id)
    if node is None:
        raise await no_node(context.database, [node_id])
    node_conditions = await conditions.of_node(context.database, node_id=node_id)
    sections = await inventory.read(context.database, node_ids=[node_id])
    attested = await attestation.of_node(context.database, node_id=node_id)
    now_ms = await controller_runs.now_ms(context.database)
    methods = await nodes.driver_methods(context.database, node_id=node_id)
    return node_detail(
        node,
        conditions=node_conditions,
        sections=sections.get(node_id, {}),
        attestation=attested,
        driver_methods=methods,
        now_ms=now_ms,
    )


@router.patch("/{node_id}/labels")
async def change_labels(
    node_id: ScopedNodeId,
    request: LabelsRequest,
    context: Context,
    caller: callers.Operator,
) -> LabelsAnswer:
    """Set and remove labels of a node. Keys that begin with `bc.dev/` belong to the control plane."""
    await check_labels(context.database, caller, request.set)
    node = await services.change_labels(
        context, node_id=node_id, wanted=request.set, removed=request.remove, changed_by=caller.name
    )
    return LabelsAnswer(node_id=node_id, labels=labels_of(node))


@router.post("/{node_id}/provision")
async def provision(
    node_id: ScopedNodeId,
    request: ProvisionRequest,
    context: Context,
    caller: callers.Admin,
) -> ProvisionAnswer:
    """Join a node without a token. Repeating the same certificate request returns the same certificate."""
    try:
        csr = x509.load_pem_x509_csr(request.csr_pem.encode())
    except UNREADABLE:
        raise refuse(Reason.BAD_CSR, "csr_pem is not a PEM certificate request") from None
    identity = await context.provisioner.provision(
        node_id=node_id,
        site=request.site or context.site,
        role=check_role(request.role),
        csr_der=csr.public_bytes(Encoding.DER),
        asked_by=caller.name,
        replace=request.replace,
        allowed_kinds=parse_allowed_kinds(request.allowed_kinds),
    )
    return ProvisionAnswer(
        node_id=identity.node_id,
        chain_pem=identity.chain_pem.decode(),
        serving_ca_pem=identity.serving_ca_pem.decode(),
        trust_bundle_base64=base64.b64encode(identity.signed_trust_bundle).decode(),
        identity=dict(identity.identity),
    )
