"""Query parameters that many routes share. The parameters for pagination are in `paging`."""

from __future__ import annotations

from typing import Annotated

from fastapi import Query

from bettercompute.models.fields import Text
from bettercompute.models.nodes import Why

__all__: list[str] = []

OwnerQuery = Annotated[Text | None, Query(description="Only this customer's. Empty: only those without an owner.")]
WhyQuery = Annotated[Why, Query(description="The reason, for the audit log.")]
