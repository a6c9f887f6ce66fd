"""Read IP addresses with their MAC addresses from a table, from plain lines, or from the JSON of an upstream's API.

The upstream is the provider that connects the hosts to the internet, such as Hetzner or Scaleway. A fault is an error
message about one row.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from bettercompute.errors import Refused
from bettercompute.text import files, spreadsheets
from bettercompute.text.quoting import shown
from bettercompute.text.spreadsheets import normalize_title
from bettercompute.vms.network.mac_addresses import parse_address, parse_mac_address

__all__: list[str] = []

# For each field, the normalized column titles and JSON keys that stand for it.
_TITLES: Final = {
    "address": "address ip ips ipaddress ipv4 ipv4address additionalip failoverip ipfailover flexibleip ipblock",
    "mac": "mac macaddress macaddr vmac virtualmac virtualmacaddress separatemac separatemacaddress hwaddr",
    # The upstream's name for a server, or a node's id.
    "server": "node nodeid host server serverip serverid service servicename routedto",
}
_FIELDS: Final = {title: name for name, titles in _TITLES.items() for title in titles.split()}
# Dedibox's older API uses these two keys. They count only in JSON, because in a table they usually mean something else.
_JSON_FIELDS: Final = {**_FIELDS, "source": "address", "destination": "server"}
_EMPTY_CELLS: Final = ("", "-", "\N{EN DASH}", "\N{EM DASH}", "none", "null", "n/a")
_IPV4: Final = re.compile(r"[0-9]+(?:\.[0-9]+){3}\b")
# A global IPv6 address or prefix. The lookahead requires `::` or eight groups, so that no MAC address matches.
_IPV6: Final = re.compile(r"(?i)[23][0-9a-f]{3}(?=.*::|(?::\w+){7})(?::[0-9a-f]{0,4}){2,7}(?:/[0-9]+)?")
# Six groups as in 02:00:00:a1:b2:c3, or three as in 0200.00a1.b2c3, where the separators are optional.
_MAC: Final = re.compile(r"(?i)\b(?:[0-9a-f]{1,2}(?:[:-][0-9a-f]{1,2}){5}|(?:[0-9a-f]{4}[.:-]?){2}[0-9a-f]{4})\b")
# Matches a number or a time of day, into which a spreadsheet may have turned a MAC address. For example, it reads
# 020000123e04 as scientific notation and writes 200001230000, which would pass for another MAC address.
_NUMBER_OR_TIME: Final = re.compile(r"(?i)[1-9][0-9]*(?:[.,][0-9]+)?(?:e\+[0-9]+)?|[0-9]+(?::[0-9]{2}){1,2}(?: [ap]m)?")
# Such lines are skipped when the format is detected, so that JSON with comments above it gets the JSON parser's error.
_COMMENT_PREFIXES: Final = ("```", "//", "#")
_DEPTH_MAX: Final = 8


class MacListRow(NamedTuple):
    """An IP address that has a MAC address."""

    address: str
    mac_address: str
    server: str
    """Empty: the list names none."""


@dataclass(slots=True)
class MacList:
    """The usable rows, the counts of rows skipped for having no MAC address or being IPv6, and the bad rows' faults."""

    rows: dict[str, MacListRow] = field(default_factory=dict)
    """By IP address."""
    without_mac: int = 0
    ipv6: int = 0
    faults: list[str] = field(default_factory=list)

    def add(self, place: str, cells: Mapping[str, str]) -> None:
        """Add a row, or record its fault. `place` says where the row is, such as `line 3`."""
        address, mac, server = cells.get("address", ""), cells.get("mac", ""), cells.get("server", "")
        if mac.lower() in _EMPTY_CELLS:
            self.without_mac += 1
        elif _IPV6.fullmatch(address):
            self.ipv6 += 1
        elif not address:
            self.faults.append(f"{place}: {shown(mac)} has no IP address: give each MAC address beside its `ip`")
        elif _NUMBER_OR_TIME.fullmatch(mac):
            fix = "write the MAC address with colons, in a column that is formatted as text"
            self.faults.append(f"{place}: {shown(mac)} looks like a spreadsheet's number or time: {fix}")
        else:
            self._add_pair(place, address, mac, "" if server.lower() in _EMPTY_CELLS else server)

    def _add_pair(self, place: str, address: str, mac: str, server: str) -> None:
        try:
            address = str(parse_address(address).network_address)
            row = MacListRow(address, parse_mac_address(mac), server)
        except Refused as refusal:
            self.faults.append(f"{place}: {refusal.message}")
            return
        if address not in self.rows:
            self.rows[address] = row
        elif self.rows[address] != row:
            self.faults.append(f"{place}: {address} is listed before, with another MAC address or server: keep one")


def parse_mac_list(text: str) -> MacList:
    """Return the rows of a list. Raises `ValueError` if the text is no list of addresses."""
    found = MacList()
    content = (line for line in map(str.strip, text.splitlines()) if line and not line.startswith(_COMMENT_PREFIXES))
    is_json = next(content, "").startswith(("[", "{"))
    if is_json:
        for number, cells in enumerate(_rows_in_json(_json_values(text)), start=1):
            found.add(f"item {number}", cells)
    else:
        _read_table_or_pairs(spreadsheets.lines_of(text), found)
    if not (found.rows or found.faults):
        raise ValueError("it has no IP address with a MAC address: write each pair in a line, or add the column `mac`")
    return found


def _read_table_or_pairs(lines: Sequence[str], found: MacList) -> None:
    headers = [
        header for header in spreadsheets.possible_headers(lines) if {"address", "mac"} <= set(_fields_of(header))
    ]
    if not headers:
        _read_pairs(lines, found)
        return
    header = headers[0]
    fields = _fields_of(header)
    _check_distinct(header.titles, fields)
    for row in spreadsheets.rows_below(header, lines):
        if row.fault:
            found.faults.append(f"line {row.line}: {row.fault}")
        elif _has_stray_mac(row.cells, fields):
            found.faults.append(f"line {row.line}: its MAC address is in another column: arrange it as the header")
        else:
            found.add(f"line {row.line}", dict(zip(fields, row.cells, strict=False)))


def _check_distinct(titles: Sequence[str], fields: Sequence[str]) -> None:
    for name in _TITLES:
        same = [title for title, column in zip(titles, fields, strict=True) if column == name]
        if len(same) > 1:
            raise ValueError(f"the columns {' and '.join(map(shown, same))} mean the same: remove or rename one")


def _has_stray_mac(cells: Sequence[str], fields: Sequence[str]) -> bool:
    """Return whether a row only seems to have no MAC address, because of a wrong, missing or extra separator."""
    named = dict(zip(fields, cells, strict=False))
    if named.get("mac", "").lower() not in _EMPTY_CELLS:
        return False
    # If the row has the right number of cells, search only its IP address cell: other columns may rightly hold
    # unrelated MAC addresses.
    suspects = [named["address"]] if len(cells) == len(fields) else cells
    return any(map(_MAC.search, suspects))


def _fields_of(header: spreadsheets.Header) -> list[str]:
    """Return the field of each column: `address`, `mac`, `server`, or an empty string for a column that is ignored."""
    return [_FIELDS.get(normalize_title(title), "") for title in header.titles]


def _read_pairs(lines: Sequence[str], found: MacList) -> None:
    """Read lines that have an IP address and its MAC address in either order. Titles may stand above them."""
    is_past_titles = False
    for number, line in enumerate(lines, start=1):
        without_comment = spreadsheets.clean_cell(line).partition("#")[0]
        words = re.findall(r"""[^\s,;|="']+""", without_comment.strip("`"))
        ip_addresses = [word for word in words if _IPV4.match(word) or _IPV6.fullmatch(word)]
        other_words = [word for word in words if word not in ip_addresses]
        is_past_titles = is_past_titles or bool(ip_addresses) or any(map(_MAC.search, words))
        if not (words and is_past_titles):
            continue
        if len(ip_addresses) != 1 or len(other_words) > 1:
            fix = "write one IP address and its MAC address, or add a header with the columns `ip` and `mac`"
            raise ValueError(f"line {number} is no pair, and no header names a column of MAC addresses: {fix}")
        found.add(f"line {number}", {"address": ip_addresses[0], "mac": other_words[0] if other_words else ""})


def _json_values(text: str) -> Any:
    """Parse one JSON document or several in a row, such as the output of a `curl` loop or of `list --json`."""
    # Insert a comma wherever a closing bracket is followed by an opening one.
    joined, count = re.subn(r"(?<=[}\]])(?=\s*[{\[])", ",", text)
    return files.parse_json(f"[{joined}]" if count else text)


def _rows_in_json(value: Any, depth: int = 0) -> Iterator[dict[str, str]]:
    """Yield the cells of each JSON object that has an IP address, at any depth.

    Hetzner wraps each such object in another. Scaleway gives the MAC address as a nested object.
    """
    if depth > _DEPTH_MAX:
        raise ValueError("its JSON is nested too deeply to be a list of addresses")
    if isinstance(value, list):
        for inner in value:
            yield from _rows_in_json(inner, depth + 1)
        return
    if not isinstance(value, dict):
        return
    fields = [_JSON_FIELDS.get(normalize_title(key), "") for key in value]
    named = {name: item for name, item in zip(fields, value.values(), strict=True) if name}
    if isinstance(named.get("mac"), dict):
        if "address" not in named:  # a wrapper: {"mac": {"ip": ..., "mac": ...}}
            yield from _rows_in_json(named["mac"], depth + 1)
            return
        # A nested MAC address: {"ip": ..., "mac": {"mac_address": ...}}
        named["mac"] = named["mac"].get("mac_address", named["mac"])
    if "address" in named and not isinstance(named["address"], dict | list):
        _check_distinct(list(value), fields)
        yield {name: "" if item is None else spreadsheets.clean_cell(str(item)) for name, item in named.items()}
    elif named.get("mac"):  # yield a MAC address without an IP address, so that it is reported
        yield {"mac": str(named["mac"])}
    else:
        for inner in value.values():
            yield from _rows_in_json(inner, depth + 1)
