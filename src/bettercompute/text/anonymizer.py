"""Make text fit to send to strangers: secrets are removed, and identifiers become made-up ones of the same shape.

Use one `Anonymizer` for one file or archive. Give it all the text with `learn` first, because a serial number that
has a label in one place has none in another. A value gets the same replacement in every spelling, so that comparisons
still work. Replacements come from a keyed hash, and the key is thrown away, so that no guess can be tested.

The *letters* of a value are its letters and digits in lower case, without separators. A *spelling* is one way to write
them. A *shaped* value is recognized by its form alone, such as a UUID or a MAC, IP or mail address.
"""

from __future__ import annotations

import base64
import hashlib
import ipaddress
import json
import re
from collections.abc import Iterator
from typing import Any, Final
from urllib.parse import quote, unquote

from bettercompute.text.redaction import redacted

__all__: list[str] = []

REMOVED: Final = "..."
# A shorter identifier may be part of an ordinary word or number, so it is replaced only where it stands alone.
_DISTINCT_LETTERS: Final = 8
# An identifier with fewer letters is ignored. One that has only digits needs `_DIGITS_MIN`.
_LETTERS_MIN: Final = 3
_DIGITS_MIN: Final = 6
_LETTERS_MAX: Final = 256

# The labels and keys whose values are secrets.
_HIDDEN_NAME: Final = (
    r"(?:pass(?:word|wd|phrase)(?:[_-]?hash)?|secret|token|(?:api|access|private|secret|encryption)[_-]?key(?:_id)?"
    r"|credentials?|authorization|cookie|community(?:[_ ]?(?:string|name))?|(?:user|vendor)[_-]?data"
    r"|license[_-]?(?:key|string))"
)
# The labels and keys whose values are identifiers.
_IDENTIFIER_NAME: Final = (
    r"(?:serial(?:[ _-]?(?:number|num|no|short))?|(?<![a-z])sn|wwn|wwid|n?guid|uuid|eui64|(?:sub|host)nqn"
    r"|(?:asset|service)[ _-]?tag|host[ _-]?name|fqdn|domain[ _-]?name|(?:machine|boot)[_-]id|user[_-]?name"
    r"|durablename|ppid|(?<![a-z])sku|logical[ _]unit[ _]id|wwn device id|unique[ _]id"
    # smartctl's half of an EUI-64, and NVIDIA's "per-device identifier".
    r"|sas[ _]address|eui-64|(?<![a-z])(?:ext_id|pdi)"
    # Redfish and its vendors. Dell repeats the service tag as the first two.
    r"|nodeid|serviceidentification|express[ _]?service[ _]?code|(?:common|server|login|facility|contact|rac)name"
    r"|(?:name|ntp|syslog)servers|alternativenames|engineid|duid|fingerprint|phonenumber|street|postalcode)"
)
_SECRET_KEY: Final = re.compile(rf"{_HIDDEN_NAME}s?$", re.IGNORECASE)
_IDENTIFIER_KEY: Final = re.compile(rf"{_IDENTIFIER_NAME}s?$", re.IGNORECASE)
# A string in triple, double or single quotes.
_QUOTED: Final = r""""{3}[\s\S]*?"{3}|'{3}[\s\S]*?'{3}|"(?:[^"\\\n]|\\.)*"|'[^'\n]*'"""
# Group 1 is a secret's label with its `=` or `:`. Group 2 is the value: a quoted string, or the rest of the line.
_LABELLED_SECRET: Final = re.compile(
    rf"""({_HIDDEN_NAME}(?:["']?[ \t]*=[ \t]*|["']:[ \t]*|[ \t]*:[ \t]+))"""
    rf"""({_QUOTED}|(?!null\b|true\b|false\b)[^\s{{\[].*)""",
    re.IGNORECASE,
)
# The value is in group 1 if it is quoted, in group 2 for `label=value`, and in group 3 for `label: value`.
_LABELLED_IDENTIFIER: Final = re.compile(
    rf"""{_IDENTIFIER_NAME}(?:["']?[ \t]*[:=][ \t]*["']([^"'\n]+)|=([^\s,;"']+)|[ \t]*:[ \t]+([^\n,;"']+)$)""",
    re.IGNORECASE | re.MULTILINE,
)
# A JSON object or list of identifiers, such as DCGM 3's "GPU Device Serials", in a text that is not valid JSON.
_IDENTIFIER_TABLE: Final = re.compile(rf'{_IDENTIFIER_NAME}s"\s*:\s*[{{\[]([^{{}}\[\]]*)', re.IGNORECASE)
# PEM blocks, JWTs, crypt password hashes, SSH keys, age keys and Ceph keys.
_KEY_MATERIAL: Final = re.compile(
    r"-----BEGIN [A-Z ]+-----[\s\S]*?(?:-----END [A-Z ]+-----|\Z)|\beyJ[\w-]{8,}\.[\w.-]{8,}"
    r"|\$(?:[156y]|2[aby]|argon2\w+)\$[\w$./=,+]{8,}|\bAAAA[BCE][\w+/]{40,}=*|\bAGE-SECRET-KEY-\w+|\bAQ[\w+/]{36}=="
)
_HEX: Final = "[0-9a-f]"
_COLON: Final = "(?::|%3a)"
_GROUP: Final = f"{_HEX}{{1,4}}"
_GROUPS: Final = f"(?:{_GROUP}(?:{_COLON}{_GROUP}){{0,6}})?"
_IPV6: Final = f"(?:{_GROUP}(?:{_COLON}{_GROUP}){{7}}|{_GROUPS}{_COLON}{{2}}{_GROUPS})"
# Matches after an escape such as %20 or \n. Those end with a letter or a digit, but a new value may begin there.
_AFTER_ESCAPE: Final = rf"(?<=%{_HEX}{{2}})|(?<=\\[nrt])"
# The kernel logs the two MAC addresses of a "martian" packet, one with an impossible address, after this text.
_FRAME: Final = "ll header: 0{8}: "
# The group `octets` is a MAC address, WWN or similar hexadecimal id, and `reverse` the labels of a reverse DNS name.
_SHAPED: Final = re.compile(
    rf"(?P<uuid>(?<!{_HEX}){_HEX}{{8}}(?:-{_HEX}{{4}}){{3}}-{_HEX}{{12}}(?!{_HEX}))"
    rf"|(?P<octets>(?:(?<!{_HEX})|{_AFTER_ESCAPE}){_HEX}{{2}}(?P<colon>{_COLON}|-|%2d)"
    rf"{_HEX}{{2}}(?:(?P=colon){_HEX}{{2}}){{4,}}(?!{_HEX})"
    rf"|(?<![\w.]){_HEX}{{4}}\.{_HEX}{{4}}\.{_HEX}{{4}}(?![\w.])|(?<=\benx){_HEX}{{12}}"
    rf"|(?:(?<={_FRAME})|(?<={_FRAME}.{{18}})){_HEX}{{2}}(?: {_HEX}{{2}}){{5}}"
    rf"|(?:(?<=wwn-0x)|(?<=\bnaa\.)|(?<=\beui\.)){_HEX}{{16,}})"
    rf"|(?P<reverse>(?<!\w)(?:(?:\d{{1,3}}\.){{1,4}}(?=in-addr\.arpa)|(?:{_HEX}\.){{1,32}}(?=ip6\.arpa)))"
    rf"|(?P<ipv4>(?:(?<![\w.])|(?<=_)|{_AFTER_ESCAPE})(?:\d{{1,3}}\.){{3}}\d{{1,3}}(?![^\W_]|\.\d))"
    # A colon may set an address off from its label, its port or the rest of a sentence.
    rf"|(?P<ipv6>(?:(?<![\w:%])|(?<=[:_])(?=[23f]{_HEX}{{3}}{_COLON})|{_AFTER_ESCAPE})"
    rf"{_IPV6}(?![^\W_]|\.\d+\.\d))"
    # Redfish's annotations and systemd's units look like mail addresses.
    r"|(?P<email>(?<![\w.+-])[\w.+-]{1,64}@(?!odata\.|redfish\.|message\.)"
    r"(?:[a-z0-9-]+\.)+(?!service|socket|timer|mount|scope|slice)[a-z]{2,}\b)",
    re.IGNORECASE,
)
# Firmware versions such as 6.10.30.20 look like addresses.
_VERSION: Final = re.compile(
    r"(?:(?<!con)version|revision|firmware|vbios|\b(?:fw|fwver|fwrev|rev)(?![a-z]))\w*\W{0,24}$", re.IGNORECASE
)
# Placeholder values are kept: many machines share them, so they identify none, and checks depend on them.
_PLACEHOLDER: Final = re.compile(
    r"(.)\1*|0?123456789?0?|0123456789abcdef|na|none|null|empty|unknown|invalid|default(string)?|tobefilled.*|oem"
    r"|not(specified|available|applicable|provided|set|present)|no(assettag|dimm)|sku(number)?|localhost(localdomain)?"
    r"|(system|chassis|product|baseboard)?(serial(number)?|manufacturer|productname)|root|true|false"
    # As the name of a host or an account, such a word says nothing, and it has other meanings in paths and commands.
    r"|admin(istrator)?|operator|user|node|host|server|system|dev|cpu|gpu|memory|bmc|nvidia|linux|debian|ubuntu|kvm"
    r"|ramdisk"
)
# UUIDs that many machines share, each with its bytes sorted, so that any byte order matches.
_SHARED_UUIDS: Final = frozenset(
    bytes(sorted(bytes.fromhex(digits)))
    # AMI's default, and the namespace of UEFI's variables.
    for digits in ("03000200040005000006000700080009", "8be4df6193ca11d2aa0d00e098032b8c")
)
_PRIVATE_NETWORKS: Final = tuple(
    map(
        ipaddress.ip_network,
        ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7", "fe80::/64"),
    )
)
# Dell's form of a serial number.
_SERVICE_TAG: Final = re.compile(r"[0-9A-Z]{7}")
# A letter is replaced by one of the same alphabet, so that numbers stay decimal or hexadecimal.
_ALPHABETS: Final = ("0123456789", "abcdef", "ghijklmnopqrstuvwxyz")
_LETTER: Final = re.compile(r"[^\W_]")


class Anonymizer:
    """Replaces what it has been given or has learned, and whatever has the shape of an identifier or a secret."""

    def __init__(self, key: bytes) -> None:
        """`key` is 32 random bytes that are stored nowhere."""
        self._key = key
        self._secrets: set[str] = set()
        # {an identifier's first three letters: {all its letters: (the replacement letters, its spelling)}}
        self._known_by_prefix: dict[str, dict[str, tuple[str, str]]] = {}

    def add_secret(self, secret: str) -> None:
        """Remove this value wherever it stands, also in the usual encodings."""
        # A log may show a secret of several lines, such as a private key, one line at a time.
        long_lines = {line.strip() for line in secret.splitlines() if len(line) >= _DISTINCT_LETTERS}
        for part in {secret.strip(), *long_lines}:
            if len(part) > _LETTERS_MIN:
                data = part.encode(errors="replace")
                encoded = base64.b64encode(data).decode().rstrip("=")
                self._secrets |= {part, json.dumps(part)[1:-1], quote(data, safe=""), data.hex(), encoded}

    def add(self, identifier: str) -> None:
        """Replace this serial number, host name or customer's name wherever it stands."""
        identifier = identifier.strip().removeprefix("0x")
        letters = _letters(identifier)
        fewest = _DIGITS_MIN if letters.isdigit() else _LETTERS_MIN
        if not fewest <= len(letters) <= _LETTERS_MAX or _PLACEHOLDER.fullmatch(letters):
            return
        if shaped := _SHAPED.search(identifier):
            # `identifiers` replaces shaped values by their form. Remember these two kinds for their other spellings.
            if shaped["uuid"] or shaped["octets"]:
                self._remember(shaped[0], self._replace_shaped(shaped))
            is_all_shaped = len(shaped[0]) == len(identifier)
            if shaped["uuid"] or is_all_shaped:
                return
        made_up = _respelled(identifier, self._made_up(letters))
        self._remember(identifier, made_up)
        self._remember_encodings(identifier, made_up)

    def _remember_encodings(self, identifier: str, made_up: str) -> None:
        """Remember the other forms in which an identifier may appear, such as escaped or in a hex dump."""
        if not identifier.isascii():
            for escaped in (json.dumps(identifier)[1:-1], quote(identifier, errors="replace")):
                self._remember(escaped, self._made_up(_letters(escaped)))
        elif len(_letters(identifier)) >= _DIGITS_MIN:
            self._remember(identifier.encode().hex(), made_up.encode().hex())
            if _SERVICE_TAG.fullmatch(identifier):
                # Dell's express service code is the tag, read in base 36.
                self.add(str(int(identifier, 36)))
            # ATA's identify data has the two bytes of each word swapped. The identifier may begin at either byte.
            for padding in ("", " "):
                self._remember(_swap_byte_pairs(padding + identifier), _swap_byte_pairs(padding + made_up))

    def learn(self, value: object, name: str = "") -> None:
        """Find the identifiers in a text, or in decoded JSON. `name` is the value's key or file name."""
        if isinstance(value, dict):
            for key, item in value.items():
                # List indexes and numeric ids say nothing about their value, so they inherit the enclosing key's name.
                is_part = str(key).isdecimal() or (key == "id" and isinstance(item, int))
                self.learn(item, name if is_part else str(key))
        elif isinstance(value, list | tuple):
            for item in value:
                self.learn(item, name)
        elif isinstance(value, str | int) and _IDENTIFIER_KEY.search(name):
            self.add(str(value))
        elif isinstance(value, str):
            self._learn_from_text(value)

    def _learn_from_text(self, text: str) -> None:
        for labelled in _LABELLED_IDENTIFIER.finditer(text):
            quoted, after_equals, after_colon = labelled.groups()
            found = quoted or after_equals or after_colon
            # Prose, as in "cannot read the serial: permission denied", has several words and no digit.
            is_prose = after_colon and " " in found.strip() and not re.search(r"\d", found)
            if not is_prose:
                self.add(found)
        # Learn the table's quoted values, but not its keys, which a colon follows.
        for table in _IDENTIFIER_TABLE.findall(text):
            self.learn(re.findall(r'"([^"\s:,]+)"(?!\s*:)', table), "serial")
        for shaped in _SHAPED.finditer(text):
            if shaped["uuid"] or shaped["octets"]:
                self.add(unquote(shaped[0]))

    def text(self, text: str, name: str = "") -> str:
        """Return the text without secrets, and with its identifiers replaced. `name` is its key or file name."""
        return self.identifiers(self.without_secrets(text), name)

    def without_secrets(self, text: str) -> str:
        """Return the text without secrets, and with its real identifiers."""
        present = [secret for secret in self._secrets if secret in text]
        for secret in sorted(present, key=len, reverse=True):
            must_stand_alone = len(secret) < _DISTINCT_LETTERS
            text = re.sub(rf"\b{re.escape(secret)}\b" if must_stand_alone else re.escape(secret), REMOVED, text)
        text = _KEY_MATERIAL.sub(REMOVED, text)
        text = redacted(text)
        return _LABELLED_SECRET.sub(_without_value, text)

    def identifiers(self, text: str, name: str = "") -> str:
        """Return the text with its identifiers replaced, and nothing removed."""
        chunks, end = [], 0
        for shaped in _SHAPED.finditer(text):
            if shaped["ipv4"] and _is_version_number(shaped, name):
                continue
            if (replacement := self._replace_shaped(shaped)) != shaped[0]:
                chunks += [self.known(text[end : shaped.start()]), replacement]
                end = shaped.end()
        return "".join([*chunks, self.known(text[end:])])

    def known(self, text: str) -> str:
        """Return the text with only the known identifiers replaced. Its length stays, as binary data needs."""
        return "".join(map(self._replace_known_in_line, text.splitlines(keepends=True)))

    def json(self, value: Any, name: str = "", *, only_secrets: bool = False) -> Any:
        """Anonymize decoded JSON, or only remove its secrets. A key such as `password` makes its value a secret."""
        if isinstance(value, dict):
            return {
                key if only_secrets else self._key_name(str(key)): self.json(item, str(key), only_secrets=only_secrets)
                for key, item in value.items()
            }
        if isinstance(value, list | tuple):
            return [self.json(item, name, only_secrets=only_secrets) for item in value]
        if isinstance(value, str):
            text = REMOVED if value and _SECRET_KEY.search(name) else self.without_secrets(value)
            return text if only_secrets else self.identifiers(text, name)
        if type(value) is int and (name == "id" or _IDENTIFIER_KEY.search(name)):
            return int(self.known(str(value)))
        return value

    def _key_name(self, key: str) -> str:
        """Anonymize a JSON key, unless it is a plain word: a customer called `status` must not rename that key."""
        return key if key.replace("_", "").isalpha() else self.identifiers(key)

    def _remember(self, spelling: str, made_up: str) -> None:
        letters = _letters(spelling)
        self._known_by_prefix.setdefault(letters[:_LETTERS_MIN], {}).setdefault(
            letters, (_letters(made_up), spelling.lower())
        )

    def _replace_known_in_line(self, line: str) -> str:
        """Replace the known identifiers in one line. Where several begin at one place, the longest wins.

        The search runs on the line's letters, so separators do not matter: `SN: AB-12` is searched as `snab12`. `index`
        counts in those letters, while `first`, `last` and `end` are positions in the line.
        """
        letters = _letters(line)
        starts = [
            index for index in range(len(letters)) if letters[index : index + _LETTERS_MIN] in self._known_by_prefix
        ]
        # For each letter, its position in the line.
        places = [letter.start() for letter in _LETTER.finditer(line)] if starts else []
        chunks, end = [], 0
        for index in starts:
            known = self._known_by_prefix[letters[index : index + _LETTERS_MIN]]
            matches = [candidate for candidate in known if letters.startswith(candidate, index)]
            for found in sorted(matches, key=len, reverse=True):
                made_up, spelling = known[found]
                first, last = places[index], places[index + len(found) - 1] + 1
                if first >= end and _is_spelling(line, first, last, spelling=spelling):
                    chunks += [line[end:first], _respelled(line[first:last], made_up)]
                    end = last
        return "".join([*chunks, line[end:]])

    def _replace_shaped(self, shaped: re.Match[str]) -> str:
        """Return the replacement for a match of `_SHAPED`."""
        text, letters = shaped[0], _letters(unquote(shaped[0]))
        if shaped["reverse"]:
            text_after = shaped.string[shaped.end() : shaped.end() + len("ip6")]
            return self._reverse_name(text, is_ipv6=text_after.lower() == "ip6")
        if shaped["ipv4"] or shaped["ipv6"]:
            return quote(self._replace_address(unquote(text))) if "%" in text else self._replace_address(text)
        if _PLACEHOLDER.fullmatch(letters):
            return text
        made_up = _respelled(unquote(text), self._made_up(letters))
        # The group `colon` is the separator between the octets. Put it back as it was written, such as `%3a`.
        return re.sub("[:-]", shaped["colon"], made_up) if shaped["colon"] else made_up

    def _made_up(self, letters: str) -> str:
        """Return as many replacement letters, which are always the same for the same letters."""
        if re.fullmatch(f"{_HEX}{{32}}", letters):
            # Replace a UUID byte by byte, because firmware and IPMI give the bytes of one UUID in different orders.
            data = bytes.fromhex(letters)
            unordered = bytes(sorted(data))
            table = self._hash(unordered.hex(), 256)
            return letters if unordered in _SHARED_UUIDS else data.translate(table).hex()
        # The first half of a MAC address names the vendor.
        kept = 6 if re.fullmatch(f"{_HEX}{{12}}", letters) else 0
        return letters[:kept] + "".join(self._similar_letters(letters[kept:], self._hash(letters, len(letters))))

    @staticmethod
    def _similar_letters(letters: str, noise: bytes) -> Iterator[str]:
        for letter, byte in zip(letters, noise, strict=False):
            alphabet = next((candidate for candidate in _ALPHABETS if letter in candidate), _ALPHABETS[-1])
            yield alphabet[byte % len(alphabet)]

    def _replace_address(self, text: str) -> str:
        """Replace an IP address. Subnets stay together, a private address stays private, and the last byte is kept."""
        try:
            address = ipaddress.ip_address(text)
        except ValueError:
            return text
        bits = f"{int(address):0{address.max_prefixlen}b}"
        private = next((network for network in _PRIVATE_NETWORKS if address in network), None)
        special = address.is_loopback or address.is_multicast or address.is_reserved or address.is_link_local
        if private is None and (special or bits.startswith("0" * 8)):
            return text
        # A public address moves to a reserved range, 240.0.0.0/5 or 3fff::/20, where it is nobody else's.
        reserved_prefix = "11110" if address.version == 4 else f"{0x3FFF0:020b}"
        made_up = bits[: private.prefixlen] if private else reserved_prefix
        # Flip each bit depending on the real bits before it, so that addresses with a common prefix still have one.
        for at in range(len(made_up), len(bits) - 8):
            flip = self._hash(bits[:at], 1)[0] & 1
            made_up += str(int(bits[at]) ^ flip)
        return str(type(address)(int(made_up + bits[-8:], 2)))

    def _reverse_name(self, labels: str, *, is_ipv6: bool) -> str:
        """Replace the labels before `in-addr.arpa` or `ip6.arpa` to match the made-up IP address or zone."""
        # Reverse the labels, and drop the empty one after the last dot.
        parts = labels.split(".")[-2::-1]
        if is_ipv6:
            real = ipaddress.IPv6Address(int("".join(parts).ljust(32, "0"), 16))
            made_up = list(ipaddress.IPv6Address(self._replace_address(str(real))).exploded.replace(":", ""))
        else:
            made_up = self._replace_address(".".join([*parts, "0", "0", "0"][:4])).split(".")
        return "".join(f"{part}." for part in reversed(made_up[: len(parts)]))

    def _hash(self, text: str, size_bytes: int) -> bytes:
        return hashlib.shake_256(self._key + text.encode(errors="replace")).digest(size_bytes)


def _letters(text: str) -> str:
    """Return a text's letters and digits in lower case."""
    # `lower` would turn the dotted capital I, and only that, into two characters, which would shift the positions.
    return re.sub(r"[\W_]", "", text).replace("\u0130", "i").lower()


def _is_version_number(shaped: re.Match[str], name: str) -> bool:
    """Return whether the key `name`, or the text just before a match, says that this "IPv4 address" is a version."""
    text_before = shaped.string[max(0, shaped.start() - 48) : shaped.start()]
    return _VERSION.search(f"{name} {text_before}") is not None


def _is_spelling(line: str, first: int, last: int, *, spelling: str) -> bool:
    """Return whether `line[first:last]`, which has an identifier's letters, is that identifier and no coincidence."""
    found = line[first:last].lower()
    letters = _letters(spelling)
    stands_alone = not line[first - 1 : first].isalnum() and not line[last : last + 1].isalnum()
    has_original_separators = found in spelling
    if letters.isdigit() and len(letters) < 2 * _DIGITS_MIN:  # the serial 123457 is not the time 12:34:57
        return stands_alone and has_original_separators
    if len(letters) < _DISTINCT_LETTERS:
        return stands_alone
    has_no_separators = found == letters
    return stands_alone or has_original_separators or has_no_separators


def _respelled(text: str, letters: str) -> str:
    """Return `text` with other letters, in its own case and with its own separators and escapes."""
    rest = iter(letters)

    def replace(old: re.Match[str]) -> str:
        new = next(rest)
        # Keep the `u` of a JSON escape.
        if text[old.start() - 1 : old.end()] == "\\u":
            return old[0]
        return new.upper() if old[0].isupper() or (text.isupper() and old[0].isdigit()) else new

    return _LETTER.sub(replace, text)


def _swap_byte_pairs(text: str) -> str:
    return "".join(text[at : at + 2][::-1] for at in range(0, len(text), 2))


def _without_value(labelled: re.Match[str]) -> str:
    label, value = labelled.groups()
    quotes = value[0] if value[0] in "\"'" else ""
    is_empty = value == quotes * 2
    return labelled[0] if is_empty else f"{label}{quotes}{REMOVED}{quotes}"
