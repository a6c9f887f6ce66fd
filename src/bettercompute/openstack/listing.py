"""Filtering, sorting and pagination for all list routes."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Annotated, Any, Final

from fastapi import Depends, Request
from starlette.responses import JSONResponse

from bettercompute.openstack import refusals
from bettercompute.openstack.cloud import Json, url_of
from bettercompute.text.quoting import shown
from bettercompute.text.uuids import is_uuid

__all__: list[str] = []

_NON_FILTER_PARAMETERS: Final = frozenset({"marker", "fields", "sort", "sort_key", "sort_dir"})
_FALSE_VALUES: Final = frozenset({"", "false", "none", "0"})
_DIGITS_MAX: Final = 18


def find_by_id_or_404(items: Iterable[Json], key: str, *, noun: str) -> Json:
    """Return the item with this id. Clients try a name as an id first, and search by name after the 404."""
    found = next((item for item in items if item["id"] == key), None)
    if found is None:
        raise refusals.not_found(noun, key)
    return found


class _Listing:
    """The query parameters of a list request.

    A route calls `take` for the parameters that it handles itself. The remaining parameters filter by field.
    """

    def __init__(self, request: Request) -> None:
        self._request = request
        self._query = {name: request.query_params.getlist(name) for name in request.query_params}
        self._limit = self.take_number("limit")

    def take(self, name: str) -> str:
        """Return a parameter that the route applies itself. Empty: it is not given."""
        return self._query.pop(name, [""])[-1]

    def take_number(self, name: str) -> int | None:
        """Return a parameter that the route applies itself, as a number."""
        text = self.take(name)
        if text and not (text.isascii() and text.isdigit() and len(text) <= _DIGITS_MAX):
            raise refusals.invalid(f"{name} is {shown(text)}: give a whole number, 0 or more")
        return int(text) if text else None

    def rename(self, **fields: str) -> None:
        """Let parameters filter by fields of other names."""
        self._query = {fields.get(name, name): values for name, values in self._query.items()}

    def page(self, items: Iterable[Json]) -> tuple[list[Json], str | None]:
        """Return the items that the query selects, and the URL of the next page, or None on the last page."""
        limit = self._limit
        marker = self.take("marker")  # the id of the previous page's last item
        chosen = self._sorted(list(items))
        if marker:
            index = next((index for index, item in enumerate(chosen) if item["id"] == marker), None)
            if index is None:
                raise _unknown_marker(marker)
            chosen = chosen[index + 1 :]
        chosen = self._filtered(chosen)
        is_cinder = "/volume/" in self._request.url.path
        is_nova = "/compute/" in self._request.url.path
        if limit == 0 and is_nova:  # Nova answers `limit=0` with an empty page, whereas to Neutron it means no limit
            return [], None
        if not limit or len(chosen) < limit:
            return chosen, None
        # Only Cinder links every full page to a next one, even if that is empty.
        if len(chosen) == limit and not is_cinder:
            return chosen, None
        query = self._request.url.include_query_params(marker=chosen[limit - 1]["id"]).query
        path = self._request.url.path.removeprefix("/openstack")
        return chosen[:limit], f"{url_of(self._request)}{path}?{query}"

    def take_window(self) -> tuple[str, int | None]:
        """Return the id after which to start reading, and how many rows to read at least (None: no minimum is known).

        This lets a route read only a part of a long list that is ordered by UUID. The count is one more than the limit,
        to show whether a next page exists. A query that sorts needs the whole list.
        """
        if self._is_sorted():
            return "", None
        marker, limit = self.take("marker"), self._limit
        if marker and not is_uuid(marker):
            raise _unknown_marker(marker)
        return marker, limit + 1 if limit else None

    def is_full(self, items: list[Json]) -> bool:
        """Return whether `items` overflow the page after filtering, so that a `take_window` caller can stop reading."""
        if self._is_sorted() or not self._limit:
            return False
        return len(self._filtered(items)) > self._limit

    def answer(self, plural: str, items: Iterable[Json], *, only: Collection[str] = ()) -> JSONResponse:
        """Return a page as Nova, Neutron and Cinder do, with `only` these fields or those that the query names."""
        chosen, next_url = self.page(items)
        if fields := set(only or self._query.get("fields", ())):
            chosen = [{name: item[name] for name in item if name in fields} for item in chosen]
        links = {f"{plural}_links": [{"rel": "next", "href": next_url}]} if next_url else {}
        return JSONResponse({plural: chosen, **links})

    def brief_or_detailed(self, plural: str, items: Iterable[Json]) -> JSONResponse:
        """Return a page of a list that has all fields only below `/detail`."""
        is_detailed = self._request.scope["path"].endswith("/detail")
        return self.answer(plural, items, only=() if is_detailed else ("id", "name", "links"))

    def _filtered(self, items: list[Json]) -> list[Json]:
        filters = [(name, values) for name, values in self._query.items() if self._is_filter(name, values, items)]
        for name, values in filters:
            wanted = {option for value in values for option in _split_filter_value(name, value)}
            items = [item for item in items if _matches(item.get(name), wanted)]
        return items

    def _is_sorted(self) -> bool:
        return "sort" in self._query or "sort_key" in self._query

    def narrowed(self, item: Json) -> Json:
        """Return one item with the fields that the query names, or with all."""
        return {name: item[name] for name in self._query.get("fields", item) if name in item}

    def _sorted(self, items: list[Json]) -> list[Json]:
        # A query has `sort=KEY:DIRECTION,...`, of which only the first pair counts, or `sort_key` and `sort_dir`.
        key, _, direction = self.take("sort").partition(",")[0].partition(":")
        key, direction = key or self.take("sort_key"), direction or self.take("sort_dir")
        if key and items and not isinstance(items[0].get(key), str | int):
            raise refusals.unsupported(f"sorting by {shown(key)}", "sort by a field of the answer, such as name")
        return sorted(items, key=lambda item: _sort_key(item.get(key)), reverse=direction == "desc") if key else items

    @staticmethod
    def _is_filter(name: str, values: list[str], items: list[Json]) -> bool:
        """Return whether a parameter is a filter. Refuse an unknown one: ignoring it would select everything."""
        if name in _NON_FILTER_PARAMETERS or not any(values):
            return False
        if any(name in item for item in items):
            return True
        # No item has this field. A filter such as `deleted=false` excludes nothing, so ignore it, and refuse the rest.
        if items and not _FALSE_VALUES.issuperset(map(str.lower, values)):
            raise refusals.unsupported(f"the filter {shown(name)}", "leave it out")
        return False


def _unknown_marker(marker: str) -> refusals.Refusal:
    return refusals.invalid(f"the marker {shown(marker)} is not in this list: begin again without it")


def _split_filter_value(name: str, value: str) -> list[str]:
    """Return the values that a filter names: several for `tags=a,b` and for `NAME=in:a,b`, and otherwise one."""
    if name == "tags":
        return value.split(",")
    return value.removeprefix("in:").split(",") if value.startswith("in:") else [value]


def _matches(value: Any, wanted: set[str]) -> bool:
    """Return whether a field passes a filter: a list must have all wanted values, and a scalar must be one of them."""
    if isinstance(value, bool):
        return str(value).lower() in map(str.lower, wanted)
    return wanted <= set(map(str, value)) if isinstance(value, list) else str(value) in wanted


def _sort_key(value: Any) -> tuple[int, str]:
    """Return a sort key under which numbers, strings and None can be compared."""
    return (value, "") if isinstance(value, int) else (0, str(value or ""))


async def _listing(request: Request) -> _Listing:
    return _Listing(request)


Listing = Annotated[_Listing, Depends(_listing)]
