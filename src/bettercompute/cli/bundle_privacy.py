"""Filter configuration, logs and API responses for a support bundle, the archive attached to a bug report.

Only what is known to be safe stays. A list of secrets and names is never complete: the API may be down, a customer may
have left, and a library may quote any value in an error. So a setting keeps its value only if it is listed here, and a
word of a message stays only if this program's own source has it. Other words become pseudonyms. The kernel's lines also
keep what `kernel_words` lists.
"""

from __future__ import annotations

import builtins
import errno
import hashlib
import json
import os
import re
import secrets
import sys
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote

import bettercompute
from bettercompute.cli import kernel_words
from bettercompute.text.anonymizer import Anonymizer

__all__: list[str] = []

WITHHELD: Final = "(withheld)"
# The deepest JSON that is decoded from a log. Any program on a node can log, and the filters are recursive.
_DEPTH_MAX: Final = 32

# The settings of the control plane and of bcd whose values are shown. Booleans and empty values are always shown.
_SAFE_SETTING: Final = re.compile(
    r"(api|gateway|websocket|internal|health)\.(host|port)|api\.portal_token_days|database\.pool_size"
    r"|gateway\.(processes|max_streams|handshakes_per_s|max_\w+_hellos|duplicate_window_s|protocol_m(in|ax))"
    r"|pki\.(command_signing|node_certificate_s)|worker\.command_retention_days|oidc\.(scopes|roles\.(role|login))"
    r"|log\.(level|format)|inventory\.(refresh_s|fact_timeout_ms)|logs\.(size_max_bytes|allow_networks)"
    r"|access\.(ops|deny|ssh|tcp)|update\.(version_min|trial_s)|(imds|boot)\.listen|boot\.(interface|networks\.cidr)"
    r"|instances\.(runtime|accelerator|uplink|closed_networks|keep_deleted_s|link_port|nat_ports_per_instance)"
    r"|devices\.(stop_for_reset|slice_devices|ignore_slow|pretend|xids\.\d+)|storage\.fences_per_hour"
)
# A password in a URL (`://user:PASSWORD@`), or after `password=` with or without quotes.
_PASSWORD: Final = re.compile(r"://[^:/@]*:(.+)@|password\s*=\s*(?:'([^']+)'|\"([^\"]+)\"|([^&\s]+))", re.IGNORECASE)
# Fields that vendors fill in. Their words are not in our source, but a report needs them.
_VENDOR_FIELD: Final = re.compile(
    r"(^|\.)(\w*version|\w*vendor|(vendor|device|board|model|os)_name|product|model|manufacturer|part_number|firmware"
    r"|microcode|driver|kernel|kernel_(release|modules)|cpu\.flags|release|\w*commit|postgresql"
    r"|(gpus|programs|vulnerabilities)\.name|vulnerabilities\.status)$"
)
# JSON paths whose value names a node, a customer or a person.
_NAME_FIELD: Final = re.compile(r"(^|\.)(node_id|owner|actor|\w+_by|by|subject)$|^name$")
# A traceback's variables, and what operators or customers may fill with anything.
_WITHHELD_FIELD: Final = re.compile(r"(^|\.)(locals|labels|facts|payload|evidence|lock\.reason|revoked\.reason)$")
# A VM's user data: everything from the start of a cloud-config, a script or a PowerShell script.
_USER_DATA: Final = re.compile(r"(#cloud-config|#!/|#ps1).*", re.DOTALL)
# A line of journalctl: time, host, program and message.
_JOURNAL_LINE: Final = re.compile(r"(\d{4}-\d\d-\d\dT[\d:+-]+) (\S+) ([^:]+): (.*)")
# One word of a message. The group `kept` matches what always stays: timestamps, UUIDs and some hardware numbers.
_WORD: Final = re.compile(
    r"(?P<kept>\d{4}-\d\d-\d\dT\d\d:[\d:.]+Z?|\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b"
    # Long numbers may be identifiers, but not as the range of a BAR or the status of a machine check.
    r"|(?<=\[mem )0x[0-9a-f]{1,16}-0x[0-9a-f]{1,16}\b|\bBank \d{1,3}: [0-9a-f]{16}\b)"
    # A domain name is never safe. File extensions do not count as country codes.
    r"|(?:\b(?:[^\W_][\w-]{0,62}\.){1,8}"
    r"(?:com|net|org|info|biz|cloud|example|(?!py|so|sh|gz|fd|ko|id)[a-z]{2})\b(?![\w-]))"
    # Names are often ordinary words with hyphens between them, so such a compound counts as one word.
    r"|[A-Za-z]{2,64}(?:-[A-Za-z]{2,64})+(?![^\W_])|[^\W_]+"
)
_KERNEL_WORD: Final = re.compile(f"(?P<kernel>{kernel_words.PATTERN})|{_WORD.pattern}")
# Short numbers, parts of made-up addresses, quantities and the kernel's names of devices.
_NEUTRAL_WORD: Final = re.compile(
    r"\d{1,7}|[0-9a-f]{1,4}|0x[0-9a-f]{1,8}|\d{1,5}(m?s|[mhd]|[kmgt]i?b)|nvme[\dnp]{1,6}|en[ops]\d[\dsfnp]{0,8}"
)
# How the kernel and NVIDIA's driver name the parts and the faults of hardware.
_HARDWARE_WORD: Final = re.compile(
    r"(GPU|CPU|MC|DIMM|GSP|ata|mlx)\d{1,3}|FLR|AER|DPC|DMAR?|PASID|PTE|TLP|MCE|APEI|GHES|RPC|SrcID|Chan|AMD-Vi|pcieport"
    r"|Bad(TLP|DLLP)|RxErr|CmpltTO|UnsupReq|Non-Fatal|(Un)?[Cc]orrect(ed|able)|Requester|Receiver|Transmitter|syndrome"
    r"|D3(hot|cold)|RMRR|CSTS|IOTLB|ASPM|ACSViol|MalfTLP|SDES|NMI|RIP|TSC|MSI-X|[Ii]naccessible|ineligible|(?i:lockup)"
    r"|non-zero|pref|(32|64)bit|mce|grain|[Uu]nrecover(ed|able)|[Tt]hrottled|qemu-system|x86|rcu|viable"
)
# A name such as `ForwardingBlocked`, which is safe if each of its parts is.
_CAMEL_CASE: Final = re.compile(r"[A-Z]?[a-z]{3,}(?:[A-Z][a-z]{2,})*\d{0,3}")


class BundleRedactor:
    """Filters the parts of one bundle. Pass every part to `learn` before filtering any."""

    def __init__(self) -> None:
        self._key = secrets.token_bytes(32)
        self._anonymizer = Anonymizer(self._key)

    def add_name(self, name: str) -> None:
        """Register the name of a customer, a person or a host for replacement, even if it is an ordinary word."""
        self._anonymizer.add(name)

    def add_title(self, title: str) -> None:
        """Register the name of a VM or another resource for replacement, unless it is a word of this program.

        One VM called `backup` must not hide that word in every message.
        """
        if title.lower() not in _vocabulary():
            self.add_name(title)

    def add_passwords(self, text: str) -> None:
        """Find the passwords in a setting or an environment file, and register them for removal from the bundle."""
        for groups in _PASSWORD.findall(text):
            password = "".join(groups)  # only one of the groups has matched
            self._anonymizer.add_secret(password)
            self._anonymizer.add_secret(unquote(password))

    def settings(self, value: Any, key: str = "") -> Any:
        """Return a parsed configuration file with only the values that are known to be safe."""
        if isinstance(value, dict):
            return {name: self.settings(item, f"{key}.{name}".lstrip(".")) for name, item in value.items()}
        if isinstance(value, list):
            return [self.settings(item, key) for item in value]
        if isinstance(value, bool) or value == "" or (_SAFE_SETTING.fullmatch(key) and isinstance(value, str | int)):
            return value
        self.add_passwords(str(value))
        return WITHHELD

    def learn(self, content: Any) -> None:
        """Find the identifiers in a log or in decoded JSON."""
        if isinstance(content, str):
            for _, host, _, message in _log_entries(content):
                self.add_name(host)
                # Wrap a plain message in a list. As a bare string it would be parsed as a log again, endlessly.
                self.learn([message] if isinstance(message, str) else message)
            return
        self._anonymizer.learn(content)
        for path, text in _texts(content):
            if _NAME_FIELD.search(path):
                self.add_title(text)

    def log(self, text: str) -> str:
        """Return a log in journalctl's `short-iso` format, filtered."""
        lines = []
        for time, host, program, message in _log_entries(text):
            if isinstance(message, str):
                shown = self.text(message, from_kernel=program == "kernel")
            else:
                shown = json.dumps(self.json(message))
            lines.append(f"{time} {self.text(host)} {self.text(program)}: {shown}\n" if time else f"{shown}\n")
        return "".join(lines)

    def json(self, value: Any, path: str = "") -> Any:
        """Return decoded JSON, filtered. `path` has the keys above it, with dots between them."""
        name = path.rpartition(".")[2]
        if value and _WITHHELD_FIELD.search(path):
            return WITHHELD
        if isinstance(value, dict):
            return {
                self._replace_unsafe_words(key): self.json(item, f"{path}.{key}".lstrip("."))
                for key, item in value.items()
            }
        if isinstance(value, list):
            return [self.json(item, path) for item in value]
        if not isinstance(value, str):
            return self._anonymizer.json(value, name)
        if name.endswith(("_bytes", "_ms")) and value.isdecimal():  # protobuf's JSON quotes 64-bit numbers
            return value
        text: str = self._anonymizer.json(_USER_DATA.sub(WITHHELD, value), name)
        # A customer or a node may be called like a word of this program, which would otherwise pass as safe.
        if text and _NAME_FIELD.search(path) and text.lower() in _vocabulary():
            return self._pseudonym(text)
        return text if _VENDOR_FIELD.search(path) else self._replace_unsafe_words(text)

    def text(self, text: str, *, from_kernel: bool = False) -> str:
        """Return a message, filtered."""
        anonymized = self._anonymizer.text(_USER_DATA.sub(WITHHELD, text))
        if from_kernel:
            return _KERNEL_WORD.sub(lambda word: word[0] if _is_kernels(word) else self._filtered(word), anonymized)
        return self._replace_unsafe_words(anonymized)

    def _replace_unsafe_words(self, text: str) -> str:
        return _WORD.sub(self._filtered, text)

    def _filtered(self, word: re.Match[str]) -> str:
        return word[0] if word["kept"] or _is_safe(word[0]) else self._pseudonym(word[0])

    def _pseudonym(self, word: str) -> str:
        return "anon" + hashlib.blake2b(word.lower().encode(errors="replace"), key=self._key, digest_size=3).hexdigest()


def _is_kernels(word: re.Match[str]) -> bool:
    return bool(word["kernel"]) or word[0].lower() in kernel_words.WORDS


def _is_safe(word: str) -> bool:
    if word.lower() in _vocabulary() or _NEUTRAL_WORD.fullmatch(word.lower()) or _HARDWARE_WORD.fullmatch(word):
        return True
    parts = re.findall(r"[A-Z]?[a-z]+", word) if _CAMEL_CASE.fullmatch(word) else []
    return bool(parts) and all(part.lower() in _vocabulary() for part in parts)


@cache
def _vocabulary() -> frozenset[str]:
    """Return the words of this program, of Python and of the system's errors, in lower case."""
    texts = [*map(os.strerror, errno.errorcode), *errno.errorcode.values(), *dir(builtins), *sys.stdlib_module_names]
    # The kernel's words are safe only in its own lines, and a VM that is named like one must still be replaced.
    sources = set(Path(bettercompute.__file__).parent.rglob("*.py")) - {Path(kernel_words.__file__)}
    texts += [path.read_text(encoding="utf-8") for path in sources]
    compounds = {word for text in texts for word in re.findall(r"[a-z][a-z0-9]*(?:-[a-z]+)*", text.lower())}
    return frozenset(compounds | {word for compound in compounds for word in compound.split("-")})


def _log_entries(log: str) -> Iterator[tuple[str, str, str, str | Mapping[str, Any]]]:
    """Yield the time, the host, the program and the message of each line. A message in JSON is decoded.

    The first three are empty for a line that is not in journalctl's format.
    """
    for line in filter(None, log.split("\n")):
        found = _JOURNAL_LINE.fullmatch(line)
        time, host, program, message = found.groups() if found else ("", "", "", line)
        try:
            fields = json.loads(message)
        except ValueError, RecursionError:
            fields = None
        if isinstance(fields, dict) and _is_shallow(fields, _DEPTH_MAX):
            yield time, host, program, fields
        else:
            # Withhold what looks like a fragment of JSON. journald splits long lines, and in a fragment a traceback's
            # variables cannot be told from other text.
            yield time, host, program, WITHHELD if '": "' in message else message


def _is_shallow(value: Any, depth: int) -> bool:
    """Return whether decoded JSON has at most `depth` levels."""
    if not isinstance(value, dict | list):
        return depth > 0
    items = value.values() if isinstance(value, dict) else value
    return depth > 0 and all(_is_shallow(item, depth - 1) for item in items)


def _texts(value: Any, path: str = "") -> Iterator[tuple[str, str]]:
    """Yield the dotted path and the value of each string in decoded JSON."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _texts(item, f"{path}.{key}".lstrip("."))
    elif isinstance(value, list):
        for item in value:
            yield from _texts(item, path)
    elif isinstance(value, str):
        yield path, value
