"""The levels x86-64-v1 to v4 of the psABI. A system that is built for one does not boot on a CPU below it."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

__all__: list[str] = []

# What v2, v3 and v4 add, as /proc/cpuinfo spells it.
_FLAGS: Final = (
    {"cx16", "lahf_lm", "popcnt", "pni", "sse4_1", "sse4_2", "ssse3"},
    {"avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "abm", "movbe", "xsave"},
    {"avx512f", "avx512bw", "avx512cd", "avx512dq", "avx512vl"},
)
# For each level, a pattern for the start of QEMU's CPU model names.
# Every other model is from 2013 or later, and has at least v3.
_MODELS: Final = {
    1: re.compile(r"486|athlon|conroe|core|cpu64|kvm|n270|opteron_g[123]|penryn|pentium|phenom|qemu"),
    2: re.compile(r"denverton|ivybridge|nehalem|opteron_g[45]|sandybridge|snowridge|westmere"),
    4: re.compile(r"cascadelake|cooperlake|epyc-(genoa|turin)|icelake|skylake-server|[a-z]+rapids"),
}


def of_flags(flags: Collection[str]) -> int:
    """Return the level of a CPU with these flags."""
    level = 1
    for next_level_flags in _FLAGS:
        if not next_level_flags.issubset(flags):
            break
        level += 1
    return level


def of_model(name: str) -> int:
    """Return the level of one of libvirt's CPU models."""
    return next((level for level, names in _MODELS.items() if names.match(name.lower())), 3)
