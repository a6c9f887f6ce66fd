"""`/v1/capacity`: the room on hosts."""

from __future__ import annotations

from fastapi import APIRouter

__all__ = ["router"]

router = APIRouter(prefix="/v1/capacity", tags=["capacity"])
