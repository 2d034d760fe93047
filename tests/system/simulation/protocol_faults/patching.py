"""Replaces one function of the production code, to create a variant with a deliberate fault."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest.mock import patch

Patch = Callable[[], Any]


def patched(target: object, name: str, make: Callable[[Any], Any]) -> Any:
    """Replaces an attribute within a context. ``make`` is called with the original and returns the replacement."""
    return patch.object(target, name, make(getattr(target, name)))
