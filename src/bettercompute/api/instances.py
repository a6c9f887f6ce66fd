"""`/v1/instances`: virtual machines."""

from __future__ import annotations

from fastapi import APIRouter

__all__ = ["router"]

router = APIRouter(prefix="/v1/instances", tags=["instances"])
