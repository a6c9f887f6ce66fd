"""`/v1/images`: the files that instances are made from."""

from __future__ import annotations

from fastapi import APIRouter

__all__ = ["router"]

router = APIRouter(prefix="/v1/images", tags=["images"])
