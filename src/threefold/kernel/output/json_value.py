"""Converts results for their JSON form. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from enum import Enum
from pathlib import Path
from typing import Any

from threefold.kernel.lsn import Lsn


def json_value(value: Any) -> Any:
    """Convert a value recursively into types that `json.dumps` can write.

    An LSN is an int in Python, and gets PostgreSQL's notation. Raises TypeError for an unknown type.
    """
    match value:
        case Mapping():
            return {str(key): json_value(each) for key, each in value.items()}
        case Lsn() | Path():
            return str(value)
        case str() | int() | float() | None:
            return value
        case Iterable() if not isinstance(value, bytes):
            return [json_value(each) for each in value]
        case datetime():
            return value.isoformat()
        case Enum():
            return value.value
        case _:
            raise TypeError(f"no JSON form for {type(value).__name__}")
