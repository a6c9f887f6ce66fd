"""Warn of the elements and attributes of a libvirt domain that are lost when it is imported as an instance.

`_HARMLESS` lists the settings that need no warning. Any other gets one, so that an element from a newer libvirt is
never lost silently. A lost setting is named by its XML path, or as `path@attribute=value`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from typing import Final
from xml.etree.ElementTree import Element

from bettercompute.cli.instances.importing.source import LIMITS_LOST, SEV_LOST, format_lost_settings

__all__: list[str] = []

_STORAGE: Final = "(os/nvram|devices/disk)(/source/dataStore|/backingStore)*"
_PORT: Final = "devices/(serial|console|channel)"
# Maps a pattern of XML paths to a pattern of their harmless attributes. Harmless means that the instance keeps the
# setting, that its loss is refused elsewhere, or that no guest notices it. `name=value` allows only that value.
_HARMLESS: Final = {
    "": "type|id",
    "name|uuid|genid|title|description|metadata|devices(/emulator)?|resource(/partition)?": "",
    "on_(poweroff|reboot|crash)|iothreads|cputune(/shares)?|features(/acpi|/apic|/pae)?|pm": "",
    "metadata/libosinfo(/os)?": "id",
    "memory|currentMemory": "unit|dumpCore",
    "vcpu": "placement|current",
    "(.*/)?seclabel(/label|/imagelabel)?": "type|model|relabel",
    "os(/firmware(/feature)?)?": "firmware|name|enabled",
    "os/type": "arch|machine",
    "os/loader": "readonly|secure|type=(pflash|rom)|format",
    "os/nvram": "template|templateFormat|type|format",
    "os/(boot|bootmenu|smbios)": "dev=(hd|cdrom)|enable|timeout|mode=(sysinfo|emulate)",
    "features/(smm|vmport)": "state",
    "cpu(/model|/vendor|/feature)?": "mode|match|check|migratable|fallback|policy|name",
    "cpu/topology": "(sockets|dies|clusters|threads)=1|cores",
    "clock": "offset|basis|timezone|adjustment=0",
    "clock/timer": "name=(rtc|pit|hpet|kvmclock|hypervclock)|tickpolicy|present|track",
    "pm/suspend-to-(mem|disk)": "enabled=no",
    r"devices/\w+/(alias|boot)": "name|order",
    r"devices/\w+/address": "type|domain|bus|slot|function|multifunction|controller|target|unit|port",
    _STORAGE: "type|device=(disk|cdrom)|index|snapshot",
    f"{_STORAGE}/(format|source(/host)?)": "type|file|dev|pool|volume|protocol|name|port|index|startupPolicy",
    f"{_STORAGE}(/source)?/auth(/secret)?": "username|type|uuid|usage",
    "devices/disk/driver": "name|type|cache|io|discard|detect_zeroes|iothread",
    "devices/disk/blockio": "logical_block_size|physical_block_size=512",
    "devices/disk/(target|serial|wwn|shareable)": "dev|bus|tray",
    "devices/controller": "type=(pci|ide|sata|scsi|usb|virtio-serial)|index|model|ports",
    "devices/controller/(model|target|master|driver)": "name|chassis|chassisNr|port|startport|iothread",
    "devices/interface(/mac|/model|/acpi|/driver|/link)?": "type|address|index|name|state=up",
    "devices/interface/(source|target|rom)": "bridge|network|portid|dev|mode|managed|enabled|bar",
    "devices/interface/filterref(/parameter)?": "filter|name=(IP|IPV6|MAC|CTRL_IP_LEARNING)|value",
    f"{_PORT}(/source|/log)?": "type=(pty|unix|file)|tty|mode|path|file|append",
    f"{_PORT}/target(/model)?": "type=(isa-serial|serial)|port=0|name=isa-serial",
    "devices/channel/target": r"type=virtio|name=org\.qemu\.guest_agent\.0|state",
    "devices/input": "type=(tablet|mouse|keyboard)|bus",
    "devices/graphics(/listen)?": "type=(vnc|address|socket|none)|port|autoport|websocket|listen|address|socket|keymap",
    "devices/video(/model)?": "type=vga|ram|vram|vgamem|heads=1|primary",
    "devices/audio": "id|type=none",
    "devices/memballoon(/stats)?": "model|period|autodeflate|freePageReporting",
    "devices/(panic|rng(/backend)?)": "model=(isa|virtio|random)",
    "devices/watchdog": "model=itco|action=reset",
}
# Maps a pattern of lost settings to a specific warning, in which `{}` stands for their names.
_CONSEQUENCES: Final = {
    r"cputune/\w*(quota|period)|blkiotune|memtune|.*/(iotune|bandwidth)": LIMITS_LOST,
    "launchSecurity": SEV_LOST,
    "sysinfo": "of its SMBIOS values only the UUID is kept",
    "features/hyperv": "it gets Hyper-V's features only as Windows, and then those that the new host offers",
    ".*/link@state=down": "a disconnected NIC will be connected",
    ".*/virtualport": "any firewall rules on its port of a virtual switch are not kept ({})",
    ".*/readonly": "of a read-only disk, the instance gets a copy of its own that it can write",
}


def lost_setting_warnings(domain: Element, *, left_out: Collection[Element]) -> list[str]:
    """Return sentences that name each setting that is lost. The elements in `left_out` are reported elsewhere."""
    return format_lost_settings(_lost(domain, left_out), _CONSEQUENCES)


def _lost(domain: Element, left_out: Collection[Element]) -> Iterator[str]:
    """Walk the XML, and yield each element and attribute that `_HARMLESS` does not cover."""
    stack = [("", domain)]
    while stack:
        path, element = stack.pop()
        attribute_patterns = [attributes for paths, attributes in _HARMLESS.items() if re.fullmatch(paths, path)]
        if not attribute_patterns:
            yield path
            continue
        harmless = re.compile("|".join(attribute_patterns))
        for name, value in element.items():
            if not (harmless.fullmatch(name) or harmless.fullmatch(f"{name}={value}")):
                yield f"{path or 'domain'}@{name}={value}"
        prefix = f"{path}/" if path else ""
        # ElementTree writes a tag with a namespace as `{namespace}name`. A path has only the name.
        stack += [(prefix + child.tag.rpartition("}")[2], child) for child in element if child not in left_out]
