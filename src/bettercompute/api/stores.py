"""`/v1/stores`: the buckets and web servers that hold backups. See docs/vms/stores.md.

Anyone who adds a store and holds its recovery key can read every disk, so all changes need an administrator.

A *store* is one such backup storage. The store named `configured` comes from the configuration file, and all others are
in the database.
"""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Annotated

from fastapi import APIRouter, Path, Query

from bettercompute.api import callers
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.idempotent import Once
from bettercompute.api.paging import PAGE_ROWS, Limit, Page, next_cursor
from bettercompute.errors import Unavailable
from bettercompute.models.backups import ScanRequest, ScanShape, StoreChange, StoreRequest, StoreShape
from bettercompute.models.fields import Id
from bettercompute.object_storage import Store, StoreKind
from bettercompute.services.backups import chains, scan, stores
from bettercompute.store import image_copies
from bettercompute.store import stores as stored
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.stores import Contents

__all__ = ["router"]

router = APIRouter(prefix="/v1/stores", tags=["backups"])

_Name = Annotated[Id, Path(description="The name that the backup storage was added with, or `configured`.")]


@router.get("")
async def list_stores(
    context: Context,
    _: callers.Viewer,
    after: Annotated[Id | None, Query(description="The previous page's `next`.")] = None,
    limit: Limit = PAGE_ROWS,
) -> Page[StoreShape]:
    """List backup storage by name."""
    shapes = await _shapes_by_name(context, context.database)
    page = [shape for name, shape in shapes.items() if name > (after or "")][:limit]
    return Page(items=page, next=next_cursor(page, limit, lambda last: last.name))


@router.post("", status_code=201)
async def add_store(request: StoreRequest, context: Context, caller: callers.Admin, once: Once) -> StoreShape:
    """Try backup storage with a small file, and add it. Adding the same one again changes nothing."""
    kind = StoreKind(request.kind)
    store = Store(
        name=request.name,
        kind=kind,
        url=request.url.strip().rstrip("/"),
        authorization=request.login.strip(),
        region=request.region.strip() if kind is StoreKind.S3 else "",
        recovery_key=request.recovery_key.strip(),
        # `conditional`: the store refuses a PUT for a file that exists. A plain HTTP server is not relied on for that.
        conditional=kind is not StoreKind.HTTP and not request.allow_overwrites,
    )
    warnings = await stores.try_out(context, store)

    async def work(transaction: Transaction) -> StoreShape:
        await stores.save(context, transaction, store, is_new=True, asked_by=caller.name)
        if request.default:
            await stores.make_default(context, transaction, store.name, asked_by=caller.name)
        return (await _shapes_by_name(context, transaction))[store.name].model_copy(update={"warnings": warnings})

    return await once(StoreShape, work)


@router.get("/{name}")
async def get_store(name: _Name, context: Context, _: callers.Viewer) -> StoreShape:
    """Show backup storage, and what it holds."""
    await chains.store_named(context, context.database, name)  # refuses an unknown name
    return (await _shapes_by_name(context, context.database))[name]


@router.patch("/{name}")
async def change_store(
    name: _Name, request: StoreChange, context: Context, caller: callers.Admin, once: Once
) -> StoreShape:
    """Change the backup storage's address, login or recovery key after a new trial, or make it the default."""
    before = await chains.store_named(context, context.database, name)
    store = replace(
        before,
        url=(request.url or "").strip().rstrip("/") or before.url,
        authorization=before.authorization if request.login is None else request.login.strip(),
        region=(request.region or "").strip() or before.region,
        recovery_key=(request.recovery_key or "").strip() or before.recovery_key,
    )
    can_refuse_overwrites = store.is_signed  # every kind of store except a plain HTTP server
    if request.allow_overwrites is not None and can_refuse_overwrites:
        store = replace(store, conditional=not request.allow_overwrites)
    warnings = await stores.try_out(context, store) if store != before else []

    async def work(transaction: Transaction) -> StoreShape:
        await chains.store_named(context, transaction, name)  # refuses if the store was removed meanwhile
        if store != before:
            await stores.save(context, transaction, store, is_new=False, asked_by=caller.name)
        if request.default:
            await stores.make_default(context, transaction, name, asked_by=caller.name)
        return (await _shapes_by_name(context, transaction))[name].model_copy(update={"warnings": warnings})

    return await once(StoreShape, work)


@router.delete("/{name}", status_code=204)
async def remove_store(name: _Name, context: Context, caller: callers.Admin) -> None:
    """Forget backup storage that holds no backup or image, and that no plan uses."""
    async with context.database.transaction() as transaction:
        await stores.remove(context, transaction, name, asked_by=caller.name)


@router.post("/{name}/scan")
async def scan_store(
    name: _Name, context: Context, caller: callers.Admin, request: ScanRequest | None = None
) -> ScanShape:
    """Adopt backups that the database has forgotten, and mark those that are gone. A page may be repeated."""
    body = request or ScanRequest()
    store = await chains.store_named(context, context.database, name)
    if context.secrets is None:
        raise Unavailable("this api process stores no secrets, which the keys of backups are: use another")
    findings = await scan.scan(
        context, store, secrets=context.secrets, after=body.after, keys=body.keys, asked_by=caller.name
    )
    return ScanShape(**asdict(findings))


async def _shapes_by_name(context: ApiContext, queries: Queries) -> dict[str, StoreShape]:
    found = await stored.every(queries, configured=context.backup_store)
    contents = await stored.contents(queries)
    copies = await image_copies.list_all(queries)
    return {
        store.name: StoreShape(
            name=store.name,
            kind=store.kind,
            url=store.url,
            login=store.authorization,
            region=store.region,
            recovery_key=store.recovery_key,
            allow_overwrites=not store.conditional,
            default=store is found[0],  # `stored.every` returns the default store first
            backups=contents.get(store.name, Contents()).backups,
            size_bytes=contents.get(store.name, Contents()).size_bytes,
            image_copies=sum(copy.store == store.name for copy in copies),
            image_bytes=sum(copy.size_bytes for copy in copies if copy.store == store.name),
        )
        for store in sorted(found, key=lambda store: store.name)
    }
