"""The list of incidents, and the page of one."""

from __future__ import annotations

from fastapi import APIRouter

router = APIRouter(include_in_schema=False)
