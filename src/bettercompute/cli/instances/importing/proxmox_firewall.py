"""Read a Proxmox VM's firewall, to find out what protection the VM would lose in an import.

Hosting panels often enable the firewall without any rule, only against IP spoofing. Such a firewall is no loss, because
our hosts prevent spoofing too.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

__all__: list[str] = []

# Options that are no loss: our hosts do the same for every instance, or the option only affects logging.
# The policies are checked separately, in `loss`.
_HARMLESS: Final = re.compile("enable|digest|dhcp|ndp|radv|ipfilter|macfilter|(log_level|policy)_(in|out)")


@dataclass(frozen=True, slots=True, kw_only=True)
class Firewall:
    """A VM's firewall settings, all in lower case."""

    options: Mapping[str, str] = field(default_factory=dict)
    has_rules: bool = False
    ip_sets: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The entries of each IP set, by the set's name. An entry is an IP address, a prefix or an alias."""

    def loss(self) -> str:
        """Describe what the firewall, if enabled, does beyond anti-spoofing. Empty: nothing."""
        # Proxmox's default policies drop inbound and accept outbound traffic.
        policies = {self.options.get("policy_in", "drop"), self.options.get("policy_out", "accept")}
        unknown = sorted(name for name in self.options if not _HARMLESS.fullmatch(name))
        found = {
            "firewall rules": self.has_rules,
            "a firewall that blocks traffic by default": policies != {"accept"} and not self.has_rules,
            f"the firewall options {', '.join(unknown)}": bool(unknown),
        }
        return " and ".join(what for what, is_there in found.items() if is_there)


def parse(text: str) -> Firewall:
    """Parse the firewall file of a vzdump archive. A line that is not understood counts as a rule."""
    options: dict[str, str] = {}
    ip_sets: dict[str, list[str]] = {}
    section, has_rules = "", False
    for raw_line in text.lower().splitlines():
        line = " ".join(raw_line.partition("#")[0].split())  # without its comment, and with single spaces
        # `|` turns a rule off, and `!` excludes an address from a set.
        if not line or line[0] in "|!":
            continue
        if line.startswith("["):
            section = line.strip("[] ")
        elif section == "options":
            name, _, value = line.partition(":")
            options[name.strip()] = value.strip()
        elif section.startswith("ipset "):
            ip_sets.setdefault(section.removeprefix("ipset "), []).append(line)
        elif section != "aliases":
            has_rules = True
    return Firewall(options=options, has_rules=has_rules, ip_sets=ip_sets)
