"""The actions on a machine, and their options. Clients import this module, so it imports nothing of ours."""

from __future__ import annotations

from enum import StrEnum

__all__ = ["Action", "Start", "WipeLevel"]


class Action(StrEnum):
    """What is done with a machine. The value is also the type of its workflow."""

    INSPECT = "inspect"
    DEPLOY = "deploy"
    WIPE = "wipe"
    CHECK = "check"


class WipeLevel(StrEnum):
    """How thoroughly disks are wiped."""

    SIGNATURES = "signatures"
    CLEAR = "clear"
    PURGE = "purge"
    BEST = "best"


class Start(StrEnum):
    """How a deployed system is started."""

    FIRMWARE = "firmware"
    KEXEC = "kexec"
