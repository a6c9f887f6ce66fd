"""Read the CSV file of `instances import --list`, which has a row for each VM and a column for each option.

Any option can be a column titled `set-NAME`. Those in `_PLAIN` may also be titled just `NAME`.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import typer

from bettercompute.cli.durations import parse_duration_ms
from bettercompute.cli.instances import labels, options
from bettercompute.cli.instances.importing.choices import ImportOptions, parse_dropped_features, parse_firmware
from bettercompute.cli.instances.importing.source import refuse_source
from bettercompute.text import spreadsheets
from bettercompute.text.quoting import shown
from bettercompute.text.spreadsheets import WHOLE_NUMBER, normalize_title

__all__: list[str] = []

# Numbers as a spreadsheet may have reformatted them: 1,234,567 and 1.23E+06.
_THOUSANDS: Final = re.compile(r"[1-9][0-9]{0,2}(?:[,.'\s][0-9]{3})+")
_EXPONENT: Final = re.compile(r"[0-9](?:[.,][0-9]+)?e\+[0-9]+", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class ListedVm:
    """A row, with what is wrong with it."""

    line: int
    choices: ImportOptions
    faults: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class VmList:
    """All rows, and the titles of the columns that were not read."""

    rows: Sequence[ListedVm]
    ignored_columns: Sequence[str]


def _identifier(cell: str) -> str:
    """Turn a spreadsheet's 101.0 back into 101. Return other text unchanged.

    1,234 and 1.2E+06 are refused: they may be reformatted or rounded numbers, or be meant exactly as written.
    """
    if _THOUSANDS.fullmatch(cell) or _EXPONENT.fullmatch(cell):
        raise typer.BadParameter(f"a spreadsheet has formatted the number {shown(cell)}: format the column as text")
    return found[1] if (found := WHOLE_NUMBER.fullmatch(cell)) else cell


def _source(cell: str) -> str:
    """Return the source in a cell. A bare number is a Proxmox VMID, even with thousands separators, as in 1,001."""
    number = re.sub(r"\D", "", cell) if _THOUSANDS.fullmatch(cell) else _identifier(cell)
    return f"proxmox:{int(number)}" if re.fullmatch(r"\d{1,9}", number) else cell


def _count(cell: str) -> int:
    if (found := WHOLE_NUMBER.fullmatch(cell)) is None or not int(found[1]):
        raise typer.BadParameter(f"{shown(cell)} is not a whole number from 1")
    return int(found[1])


def _flag(cell: str) -> bool:
    word = _identifier(cell).lower()
    if word not in (*spreadsheets.YES, *spreadsheets.NO):
        raise typer.BadParameter(f"{shown(cell)} is neither yes nor no")
    return word in spreadsheets.YES


def _words(cell: str) -> list[str]:
    return [word for word in re.split(r"[\s,;]+", cell) if word]


def _os(cell: str) -> str:
    if cell.lower() not in {"windows", "other"}:
        raise typer.BadParameter(f"{shown(cell)} is neither windows nor other")
    return cell.lower()


# The options shared with `instances create` (the customer's order), which go into `ImportOptions.create_fields`.
# Each column maps to its API field and the parser of its cells.
_ORDER: Final[Mapping[str, tuple[str, Callable[[str], Any]]]] = {
    "licence": ("licences", lambda cell: options.parse_licences(_words(cell))),
    "pool": ("pool", str),
    "site": ("site", str),
    "spread_group": ("spread_group", str),
    "selector": ("selector", str),
    "runtime": ("runtime", str),
    "nested": ("nested", _flag),
    "dedicated": ("dedicated", _flag),
    "huge_pages": ("huge_pages", _flag),
    "gpus": ("gpus", _count),
    "gpu_model": ("gpu_model", str),
    "deny_out": ("deny_out", _words),
    "publish": ("publish", _words),
    "ssh_host_only": ("ssh_host_only", _flag),
    "bandwidth": ("bandwidth_bits_per_second", options.bit_rate),
    "connections": ("connections", lambda cell: options.connections(_identifier(cell))),
    "disk_iops": ("disk_iops", lambda cell: 0 if _identifier(cell) == "0" else _count(cell)),
    "disk_rate": ("disk_bytes_per_second", options.byte_rate),
    "cpu_limit": ("cpu_percent", options.cpu_percent),
    "shutdown_timeout": ("shutdown_timeout_ms", lambda cell: parse_duration_ms(_identifier(cell))),
    "protected": ("protected", _flag),
    "delete_protection": ("delete_protection", _flag),
    "backups": ("backups", _flag),
    "freeze": ("freeze", _flag),
    "os": ("os", _os),
    "upstream_mac": ("upstream_mac", _flag),
    "title": ("title", str),
    "label": ("labels", lambda cell: labels.title_and_label_fields(None, _words(cell)).get("labels")),
}
# The columns whose titles need no `set-` prefix. Do not add more: a list exported from an inventory may have an
# unrelated column with the same title, such as `pool`.
_PLAIN: Final[Mapping[str, Callable[[str], Any]]] = {
    "source": _source,
    **dict.fromkeys(("name", "owner", "reference"), _identifier),
    **dict.fromkeys(("plan", "network", "node", "backup_plan", "nic_name", "boot_disk", "seed", "timezone"), str),
    **dict.fromkeys(("address", "allow", "firewall", "join", "skip_disk", "backing_file"), _words),
    **dict.fromkeys(("dhcp", "over_quota", "no_seed", "new_tpm"), _flag),
    **dict.fromkeys(("memory", "disk"), lambda cell: options.size(_identifier(cell))),
    "vcpus": _count,
    "drop": lambda cell: parse_dropped_features(_words(cell)),
    "timeout": lambda cell: parse_duration_ms(_identifier(cell)),
}
# The parser of a cell, for every option.
_READERS: Final[Mapping[str, Callable[[str], Any]]] = {
    **_PLAIN,
    **{name: parser for name, (_, parser) in _ORDER.items()},
    **dict.fromkeys(("keep_stopped", "no_check"), _flag),
    "public_nic": str,
    "firmware": parse_firmware,
}
# Maps each accepted column title, normalized, to the name of its option.
_OPTIONS_BY_TITLE: Final = {
    **{normalize_title(name): name for name in _PLAIN},
    **{normalize_title(f"set-{name}"): name for name in _READERS},
    **dict.fromkeys(("addresses", "ip", "ips", "ipaddress", "ipaddresses", "ipv4", "ipv6"), "address"),
    **dict.fromkeys(("setlicences", "setlicense", "setlicenses"), "licence"),
    "vmid": "source",
    "customer": "owner",
}
# These options cannot vary by row. Such a column is refused, because ignoring it could really import a `dry-run` row.
_FOR_THE_WHOLE_LIST: Final = ("finish", "dryrun")


def read(text: str, *, defaults: ImportOptions) -> VmList:
    """Return the rows of a list, in which an empty cell has the value of `defaults`. Refuses an unusable header."""
    lines = spreadsheets.lines_of(text)
    headers = [candidate for candidate in spreadsheets.possible_headers(lines) if "source" in _fields_of(candidate)]
    if not headers:
        raise refuse_source("it has no header with the column source", "add one, such as `source,owner,plan,address`")
    # Take the line with the most known columns: a caption above the table may happen to be a column's name too.
    header = max(headers, key=lambda candidate: sum(map(bool, _fields_of(candidate))))
    fields = _fields_of(header)
    ignored = [title for title, name in zip(header.titles, fields, strict=True) if title and not name]
    _check_header(fields, ignored)
    rows = [_parse_row(row, fields, defaults) for row in spreadsheets.rows_below(header, lines)]
    if not rows:
        raise refuse_source(f"there is no VM below the header in line {header.line}", "add a row for each")
    return VmList(rows, ignored)


def describe_ignored_columns(titles: Sequence[str]) -> str:
    """Name the columns that are not read, and the titles that would make options of them."""
    option_names = (_OPTIONS_BY_TITLE.get(normalize_title(f"set-{title}")) for title in titles)
    known = [_title_of(name) for name in option_names if name]
    hint = f"; if you mean the option, write {', '.join(known)}" if known else ""
    return f"columns that are not read: {', '.join(map(shown, titles))}{hint}"


def _title_of(name: str) -> str:
    return name if name in _PLAIN else f"set-{name.replace('_', '-')}"


def _fields_of(header: spreadsheets.Header) -> list[str]:
    """Return the name of each column's option, or an empty string for an unknown column."""
    return [_OPTIONS_BY_TITLE.get(normalize_title(title), "") for title in header.titles]


def _check_header(fields: Sequence[str], ignored: Sequence[str]) -> None:
    """Refuse a repeated column, an option that cannot be a column, and an unknown title that looks like a typo."""
    for name in _READERS.keys() - {"address"}:  # IPv4 and IPv6 may each have a column
        if fields.count(name) > 1:
            raise refuse_source(f"the header has the column {name} more than once", "keep one")
    for title in ignored:
        if normalize_title(title) in _FOR_THE_WHOLE_LIST:
            raise refuse_source(f"{shown(title)} cannot be a column", "give it as an option, for the whole list")
        if meant := _misspelt_option(title, fields):
            raise refuse_source(f"the column {shown(title)} is not known", f"call it {_title_of(meant)}, or remove it")


def _misspelt_option(title: str, fields: Sequence[str]) -> str | None:
    """Return the option that an unknown title probably means, among those that the header's `fields` lack.

    A title with the prefix `set` is compared only with such titles, and a plain title only with plain ones.
    """
    normalized = normalize_title(title)
    has_set_prefix = normalized.startswith("set")
    unused_titles = [
        known
        for known, option in _OPTIONS_BY_TITLE.items()
        if option not in fields and known.startswith("set") == has_set_prefix
    ]
    similar = difflib.get_close_matches(normalized, unused_titles, n=1, cutoff=0.85)
    return _OPTIONS_BY_TITLE[similar[0]] if similar else None


def _parse_row(row: spreadsheets.Row, fields: Sequence[str], defaults: ImportOptions) -> ListedVm:
    if row.fault:
        return ListedVm(row.line, defaults, [row.fault])
    values: dict[str, Any] = {}
    faults = []
    for name, cell in zip(fields, row.cells, strict=False):
        if name and cell:
            try:
                value = _READERS[name](cell)
            except typer.BadParameter as error:
                faults.append(f"{name.replace('_', '-')}: {error.message}")
            else:
                # Only `address` can have several columns, and their lists are joined.
                values[name] = values[name] + value if name in values else value
    if "source" not in values:
        faults.append("source is empty: fill it in, or remove the row")
    # A row's own cloud-init drive overrides `--no-seed` on the command line.
    if "seed" in values:
        values.setdefault("no_seed", False)
    # Take the options of `instances create` out of `values`. The rest are fields of `ImportOptions`.
    create_options = options.drop_unset_fields(
        {api_field: values.pop(name, None) for name, (api_field, _) in _ORDER.items()}
    )
    return ListedVm(
        row.line, replace(defaults, **values, create_fields={**defaults.create_fields, **create_options}), faults
    )
