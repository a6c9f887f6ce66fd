"""The list of `doctor`'s checks, from the first line of each check's docstring."""

from __future__ import annotations

import inspect

from bettercompute.services.doctor.service import CHECKS
from docs.generators.markdown import code, generated, table


def page() -> str:
    """Return the page."""
    rows = [(code(check.name), (inspect.getdoc(check.run) or "").partition("\n")[0]) for check in CHECKS]
    return (
        f"# The checks of doctor\n\n{generated('services/doctor/')}\n\n"
        "`better-compute doctor` runs these checks in this order, and `doctor NAME` runs one. "
        "[Operations](../operate/operations.md#is-everything-well) explains the result.\n\n"
        f"{table(('check', 'what it examines'), rows)}"
    )
