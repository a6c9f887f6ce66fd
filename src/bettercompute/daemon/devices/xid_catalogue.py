"""Whether an Xid takes its GPU out of service, and whether it stops the bill. See docs/gpus/gpu-health.md, "Xids".

An Xid is a numbered error that NVIDIA's driver writes to the kernel log. An SXid is such an error of an NVSwitch.
The table follows the immediate actions of NVIDIA's Xid catalogue (docs.nvidia.com/deploy/xid-errors). A number that is
not in it needs no action, or only a restart of the program.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from bettercompute.daemon.device_settings import XidAction
from bettercompute.daemon.devices.ports import Xid

__all__: list[str] = []

CONTAINED_ERROR: Final = 94
# An SXid: an NVSwitch has lost a link that was up.
SWITCH_LINK_DOWN: Final = 20034

_DOUBLE_BIT_ERROR: Final = 48
_RECOVERY_ACTION: Final = 154
_NVLINK5_ERRORS: Final = range(144, 151)

_CATALOGUE: Final[Mapping[int, tuple[XidAction, str]]] = {
    # A program can provoke 46, 109, 155 and 159, so they must not stop the bill.
    46: (XidAction.RESET, "a timeout of the GPU"),
    _DOUBLE_BIT_ERROR: (XidAction.OUTAGE, "a double-bit ECC error"),
    54: (XidAction.INSPECT, "a missing power cable"),
    62: (XidAction.OUTAGE, "a halt of its microcontroller"),
    64: (XidAction.OUTAGE, "a failure to remap memory"),
    74: (XidAction.OUTAGE, "an NVLink error"),
    79: (XidAction.OUTAGE, "a fall off the bus"),
    95: (XidAction.OUTAGE, "an uncontained ECC error"),
    109: (XidAction.RESET, "a timeout of a context switch"),
    110: (XidAction.OUTAGE, "a security fault"),
    119: (XidAction.OUTAGE, "a timeout of its system processor"),
    120: (XidAction.OUTAGE, "an error of its system processor"),
    136: (XidAction.RESET, "a failure to train an NVLink"),
    140: (XidAction.OUTAGE, "an unrecovered ECC error"),
    143: (XidAction.OUTAGE, "a failure to start"),
    **dict.fromkeys(_NVLINK5_ERRORS, (XidAction.OUTAGE, "an NVLink error")),
    _RECOVERY_ACTION: (XidAction.OUTAGE, "the driver's request for a recovery"),
    155: (XidAction.RESET, "an NVLink that software has taken down"),
    156: (XidAction.RESET, "a retired part of the chip"),
    158: (XidAction.OUTAGE, "a fatal timeout"),
    159: (XidAction.RESET, "an error of its link to the CPU"),
    # NVIDIA names no action for 167 and 169, so they are treated like the similar errors 158 and 62.
    167: (XidAction.OUTAGE, "a fatal timeout of its PCIe link"),
    168: (XidAction.INSPECT, "a loss of memory capacity"),
    169: (XidAction.OUTAGE, "a halt of its security microcontroller"),
}

# These match an NVLink error's severity, and the new recovery action's code in Xid 154. An Xid's text begins with the
# name of the customer's program, which could be chosen to match too. So only the last match counts.
_SEVERITY: Final = re.compile(r"\b(non-?)?fatal\b", re.IGNORECASE)
_RECOVERY: Final = re.compile(r"\bto 0x([0-9a-f]+) \(")
# NVML's recovery actions. With the two drain actions (3 and 4), programs keep running. Codes that are not listed ask
# for an immediate reset or reboot.
_RECOVERIES: Final = {0: XidAction.IGNORE, 3: XidAction.RESET, 4: XidAction.RESET, 5: XidAction.IGNORE}


def action_of(xid: Xid, overrides: Mapping[int, XidAction], *, is_contained: bool = False) -> XidAction:
    """Return the action for an Xid.

    `overrides` come from `[devices] xids`. `is_contained` is true if the driver has logged a contained ECC error
    together with this Xid.
    """
    if xid.number in overrides:
        return overrides[xid.number]
    if xid.number not in _CATALOGUE:
        return XidAction.IGNORE
    action, _ = _CATALOGUE[xid.number]
    if xid.number in _NVLINK5_ERRORS:
        negations = _SEVERITY.findall(xid.text)  # "" for each "fatal", and the prefix for each "non-fatal"
        is_fatal = bool(negations) and negations[-1] == ""
        return action if is_fatal else XidAction.IGNORE
    if xid.number == _RECOVERY_ACTION:
        codes = _RECOVERY.findall(xid.text)
        return _RECOVERIES.get(int(codes[-1], 16), action) if codes else XidAction.IGNORE
    if xid.number == _DOUBLE_BIT_ERROR and is_contained:
        return XidAction.RESET
    return action


def action_of_recovery(code: int, overrides: Mapping[int, XidAction]) -> XidAction:
    """Return the action for NVML's recovery code, which is the code that the GPU's last Xid 154 has logged."""
    action = _RECOVERIES.get(code, XidAction.OUTAGE)
    return action if action is XidAction.IGNORE else overrides.get(_RECOVERY_ACTION, action)


def is_fatal_for_switch(sxid: Xid) -> bool:
    """Return whether an SXid is fatal. Of the lines that the driver logs for one error, the first says so."""
    return sxid.text.startswith("Fatal")


def describe(xid: Xid) -> str:
    """Return an Xid's number, its meaning and the driver's words."""
    meaning = f", {_CATALOGUE[xid.number][1]}" if xid.number in _CATALOGUE else ""
    return f"Xid {xid.number}{meaning} ({xid.text})"
