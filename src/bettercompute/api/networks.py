"""`/v1/networks`: the pools that instances get their addresses from."""

from __future__ import annotations

from fastapi import APIRouter

__all__ = ["router"]

router = APIRouter(prefix="/v1/networks", tags=["networks"])
