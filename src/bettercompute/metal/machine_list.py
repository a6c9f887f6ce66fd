"""Read a supplier's list of machines as spreadsheets save it.

Error messages never quote a cell. A stray separator shifts a password into another column, so any cell may hold one.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from bettercompute.delivery import selectors
from bettercompute.errors import Refused
from bettercompute.metal.boot_options import check_kernel_args, check_vlan
from bettercompute.pki.identity import NAME_LENGTH_MAX, is_name, is_node_id
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text import spreadsheets
from bettercompute.text.quoting import shown
from bettercompute.text.spreadsheets import clean_cell, normalize_title

__all__ = ["Fault", "ListedMachine", "MachineList", "parse_mac", "read", "variable_name"]

_TEXT_FIELDS: Final = ("name", "mac", "serial", "site", "agent", "bmc", "bmc_user", "bmc_password")
_FIELDS: Final = (*_TEXT_FIELDS, "kernel_args", "port_profile", "tagged_vlan", "secure_boot")
_REQUIRED: Final = ("name", "mac")
_UNIQUE: Final = ("name", "mac", "bmc")
_BMC_TITLES: Final = {
    "bmc": ("ip", "address", "ipaddress", "host"),
    "bmc_user": ("user", "username", "login"),
    "bmc_password": ("password", "pass", "pwd"),
}
_SYNONYMS: Final = {
    "hostname": "name",
    "macaddress": "mac",
    "serialnumber": "serial",
    "servicetag": "serial",
    **{
        brand + word: name
        for brand in ("bmc", "ipmi", "idrac", "ilo", "xcc")
        for name, words in _BMC_TITLES.items()
        for word in words
    },
}

# The title of a column for a label or a variable: `label.KEY` or `var.KEY`.
_KEYED: Final = re.compile(r"(label|var) ?\. ?(.*)")
_MAC_TITLE: Final = re.compile("mac|nic|ethernet|add?ress", re.IGNORECASE)
# A cell that is safe to show as a title: short, plain, and without two digits in a row, which suggest machine data.
_SAFE_TITLE: Final = re.compile(r"(?!.*\d\d)[\w ./()#-]{1,40}")
_VARIABLE: Final = re.compile(r"[a-z_][a-z0-9_]{0,62}")
# A number in scientific notation, such as 5.254E+11.
_EXPONENT: Final = re.compile(r"\d(?:[.,]\d+)?e\+\d+", re.IGNORECASE)
_ROUNDED: Final = (
    "a spreadsheet has rounded it to a number like 5.254E+11: format the column as text, and fill it in again"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedMachine:
    """One row. A missing column or empty cell gives "" or None, and no key in `labels` or `variables`."""

    line: int
    name: str
    mac: str
    serial: str = ""
    site: str = ""
    agent: str = ""
    bmc: str = ""
    bmc_user: str = ""
    bmc_password: str = field(default="", repr=False)
    labels: Mapping[str, str] = field(default_factory=dict)
    variables: Mapping[str, str] = field(default_factory=dict)
    kernel_args: str = ""
    port_profile: str = ""
    tagged_vlan: int | None = None
    secure_boot: bool | None = None


@dataclass(frozen=True, slots=True)
class Fault:
    """What is wrong with a line, and the fix. Line 0 is the list as a whole."""

    line: int
    message: str

    def __str__(self) -> str:
        return f"line {self.line}: {self.message}" if self.line else self.message


@dataclass(frozen=True, slots=True)
class MachineList:
    """The good rows, the faults of the others, and the titles of the columns that were not read."""

    rows: Sequence[ListedMachine] = ()
    faults: Sequence[Fault] = ()
    ignored_columns: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class _Header(spreadsheets.Header):
    fields: Sequence[str]
    """For each column the field that it fills, or "" if it is ignored."""

    @property
    def missing(self) -> list[str]:
        return [name for name in _REQUIRED if name not in self.fields]


def parse_mac(text: str) -> str:
    """Return a MAC address in lower case with colons. Raises `Refused`, which does not quote the text."""
    groups = re.split(r"[:. \-\u2010-\u2013]", text.strip().lower())
    if len(groups) == 6:  # macOS leaves out the leading zero of each byte
        groups = [group.zfill(2) if group else "" for group in groups]
    digits = "".join(groups)
    has_equal_groups = set(map(len, groups)) in ({2}, {4}, {6}, {12})  # as in 52:54:00:12:34:56 or 5254.0012.3456
    if _EXPONENT.fullmatch(text.strip()):
        cause = _ROUNDED
    elif len(groups) == 1 and digits.isdecimal() and len(digits) < 12:
        cause = f"it has {len(digits)} digits of 12; if a spreadsheet dropped its zeros, format the column as text"
    elif not re.fullmatch("[0-9a-f]{12}", digits) or not has_equal_groups:
        cause = "write 12 hexadecimal digits, like 52:54:00:12:34:56"
    # The lowest bit of the first byte marks a multicast address.
    elif int(digits[:2], 16) & 1 or not int(digits, 16):
        cause = "it is zero or a multicast address, which no NIC has; look for a typing error"
    else:
        return ":".join(re.findall("..", digits))
    raise refuse(Reason.BAD_REQUEST, f"mac is not a MAC address: {cause}")


def variable_name(text: str) -> str:
    """Return the stored form of a variable's name: case, spaces and hyphens do not matter."""
    return re.sub(r"[\s-]+", "_", text.strip().lower())


def read(text: str, *, columns: Mapping[str, str]) -> MachineList:
    """Return the machines of a list. It may be stored only if it has no fault.

    `columns` maps the titles of columns to the fields that they fill, or to "" to ignore them.
    """
    for target in columns.values():
        if target and not _field_of(target):
            fix = f"the columns are {', '.join(_FIELDS)}, label.KEY and var.KEY"
            return MachineList(faults=[Fault(0, f"no column can be renamed to {shown(target)}: {fix}")])
    if not text.strip():
        return MachineList(faults=[Fault(0, "it is empty: it needs a header like `name,mac`, and a row per machine")])
    lines = spreadsheets.lines_of(text)
    header = _find_header(lines, columns)
    if header is None:
        fix = "add a header like `name,mac`, or rename its columns, as in --column 'NIC1 MAC=mac'"
        titles = ", ".join(map(shown, _likely_titles(lines[: spreadsheets.HEADER_LINE_MAX])))
        seen = f", only {titles}" if titles else ""
        return MachineList(faults=[Fault(0, f"it has no header with the columns name and mac{seen}: {fix}")])
    ignored = [title for title, name in zip(header.titles, header.fields, strict=True) if title and not name]
    if faults := [Fault(header.line, message) for message in _header_faults(header, columns)]:
        return MachineList(faults=faults, ignored_columns=ignored)
    outcomes = list(_read_rows(lines, header)) or [Fault(header.line, "there is no machine below this header")]
    return MachineList(
        rows=[row for row in outcomes if isinstance(row, ListedMachine)],
        faults=[fault for fault in outcomes if isinstance(fault, Fault)],
        ignored_columns=ignored,
    )


def _find_header(lines: Sequence[str], columns: Mapping[str, str]) -> _Header | None:
    """Return the first row with both required columns, or else the first with one of them."""
    renamed = {normalize_title(title): _field_of(target) for title, target in columns.items()}
    incomplete = None
    for row in spreadsheets.possible_headers(lines):
        header = _Header(row.line, row.separator, row.titles, _column_fields(row.titles, renamed))
        if not header.missing:
            return header
        if incomplete is None and len(header.missing) < len(_REQUIRED):
            incomplete = header
    return incomplete


def _column_fields(titles: Sequence[str], renamed: Mapping[str, str]) -> list[str]:
    """Return the field that each column fills, or "". A renaming wins over a title, and a title over a synonym.

    `renamed` maps normalized titles to the fields that the operator has chosen for them.
    """
    fields, by_synonym = [], []
    for title in titles:
        key = normalize_title(title)
        if key in renamed:
            fields.append(renamed[key])
            by_synonym.append("")
        else:
            name = _field_of(title)
            is_taken_by_renaming = name in renamed.values()
            fields.append("" if is_taken_by_renaming else name)
            by_synonym.append(_SYNONYMS.get(key, ""))
    # A synonym such as `hostname` counts only if its field has no column yet, and no second synonym.
    for name in set(by_synonym) - {"", *fields}:
        if by_synonym.count(name) == 1:
            fields[by_synonym.index(name)] = name
    return fields


def _likely_titles(lines: Sequence[str]) -> list[str]:
    """Guess the header row above a column of MAC addresses, to show its titles in an error message.

    Return nothing if that row may hold machine data, such as a password.
    """
    for separator in spreadsheets.SEPARATORS:
        rows = [
            [clean_cell(cell).strip('"') for cell in line.split(separator)[: spreadsheets.COLUMNS_MAX]]
            for line in lines
        ]
        rows = [row for row in rows if sum(map(bool, row)) > 1]  # at least two filled cells
        for row in rows:
            for column, cell in enumerate(row):
                if _is_mac(cell):
                    return _safe_titles(rows, mac_column=column)
    return []


def _safe_titles(rows: Sequence[Sequence[str]], *, mac_column: int) -> list[str]:
    """Return the cells of the first row that fills the column of MAC addresses, if they all look like titles."""
    top = next(row for row in rows if len(row) > mac_column and row[mac_column])
    titles = list(filter(None, top))
    return titles if _MAC_TITLE.search(top[mac_column]) and all(map(_SAFE_TITLE.fullmatch, titles)) else []


def _is_mac(text: str) -> bool:
    try:
        parse_mac(text)
    except Refused:
        return False
    return True


def _header_faults(header: _Header, columns: Mapping[str, str]) -> Iterator[str]:
    present = set(map(normalize_title, header.titles))
    for title in columns:
        if normalize_title(title) not in present:
            yield f"the header has no column {shown(title)} to rename"
    for name in header.missing:
        yield f"the header has no column {name}: add one, or rename one with --column 'TITLE={name}'"
    for name in dict.fromkeys(filter(None, header.fields)):
        kind, _, key = name.partition(".")
        if header.fields.count(name) > 1:
            yield f"the header has the column {shown(name)} more than once: keep one"
        elif kind == "var" and (key in _REQUIRED or not _VARIABLE.fullmatch(key)):
            yield (
                f"{shown(key)} cannot be a variable: use at most 63 letters, digits and _, begin with a letter, and "
                "choose neither name nor mac"
            )
        elif kind == "label":
            try:
                selectors.check_label_key(key)
            except Refused as refusal:
                yield refusal.message


def _read_rows(lines: Sequence[str], header: _Header) -> Iterator[ListedMachine | Fault]:
    # For each (field, value) that must be unique, the line in which it first appeared.
    first_lines: dict[tuple[str, str], int] = {}
    for row in spreadsheets.rows_below(header, lines):
        line = row.line
        if row.fault:
            yield Fault(line, row.fault)
            continue
        values, messages = _parse_row(dict(zip(header.fields, row.cells, strict=False)))
        for name in _UNIQUE:
            if name not in values:
                continue
            first = first_lines.setdefault((name, values[name].lower()), line)
            if first != line:
                messages.append(f"line {first} has the same {name}: each machine needs its own")
        if messages:
            yield from (Fault(line, message) for message in messages)
        else:
            yield ListedMachine(
                line=line,
                labels=_with_prefix(values, "label."),
                variables=_with_prefix(values, "var."),
                kernel_args=values.get("kernel_args", ""),
                port_profile=values.get("port_profile", "").lower(),
                tagged_vlan=int(values["tagged_vlan"]) if "tagged_vlan" in values else None,
                secure_boot=values["secure_boot"].lower() in spreadsheets.YES if "secure_boot" in values else None,
                **{name: values.get(name, "") for name in _TEXT_FIELDS},
            )


def _parse_row(cells: Mapping[str, str]) -> tuple[dict[str, str], list[str]]:
    """Return the valid values of a row by field, and what is wrong with the others."""
    values = {}
    messages = [f"{name} is empty: fill it in, or remove the row" for name in _REQUIRED if not cells.get(name)]
    for name, cell in cells.items():
        if name and cell:
            try:
                values[name] = _parse_cell(name, cell)
            except Refused as refusal:
                messages.append(refusal.message)
    return values, messages


def _parse_cell(name: str, cell: str) -> str:
    """Return the stored form of a cell of the field `name`, or raise `Refused`."""
    if name == "mac":
        # A leading apostrophe is how spreadsheets mark a cell as text.
        return parse_mac(cell.removeprefix("'"))
    if name == "kernel_args":
        return check_kernel_args(cell)
    if name == "tagged_vlan":
        number = spreadsheets.WHOLE_NUMBER.fullmatch(cell)
        return str(check_vlan(int(number[1]) if number else -1))  # `check_vlan` refuses -1, and words the error
    if name in {"name", "site", "agent"}:
        is_valid = is_name if name == "site" else is_node_id
        if cell.isascii() and is_valid(cell.lower()):
            return cell.lower()
        cause = f"use at most {NAME_LENGTH_MAX} letters, digits and '-', beginning with a letter or digit"
    elif name == "secure_boot" and cell.lower() not in {*spreadsheets.YES, *spreadsheets.NO}:
        cause = "write yes or no"
    elif not cell.isprintable():
        cause = "it contains a line break or another invisible character; remove that"
    elif _EXPONENT.fullmatch(cell):
        cause = _ROUNDED
    elif name.startswith("label.") and not _is_label(name.removeprefix("label."), cell):
        cause = f"use at most {selectors.VALUE_CHARACTERS_MAX} letters, digits and any of . _ : / @ + ~ -"
    else:
        return cell
    raise refuse(Reason.BAD_REQUEST, f"{name} is not valid: {cause}")


def _is_label(key: str, value: str) -> bool:
    try:
        selectors.check_label(key, value)
    except Refused:
        return False
    return True


def _with_prefix(values: Mapping[str, str], prefix: str) -> dict[str, str]:
    return {name.removeprefix(prefix): value for name, value in values.items() if name.startswith(prefix)}


def _field_of(title: str) -> str:
    """Return the field that a column with this title fills, or ""."""
    if keyed := _KEYED.fullmatch(" ".join(title.lower().split())):
        return f"label.{keyed[2].replace(' ', '-')}" if keyed[1] == "label" else f"var.{variable_name(keyed[2])}"
    return next((name for name in _FIELDS if name.replace("_", "") == normalize_title(title)), "")
