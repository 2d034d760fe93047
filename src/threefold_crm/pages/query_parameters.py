"""Types of the pages' query parameters.

They treat an invalid value as a missing one, so that an old or damaged link still opens its page.
"""

from __future__ import annotations

from collections.abc import Container
from datetime import date
from typing import Annotated
from uuid import UUID

from pydantic import AfterValidator, BeforeValidator


def one_of(choices: Container[str], default: str = "") -> AfterValidator:
    """Replace a text that is not in ``choices`` with ``default``."""
    return AfterValidator(lambda text: text if text in choices else default)


def id_or_none(text: str) -> UUID | None:
    try:
        return UUID(text) if len(text) == 36 else None
    except ValueError:
        return None


def _day_or_none(text: str) -> date | None:
    try:
        day = date.fromisoformat(text) if len(text) == 10 else None
    except ValueError:
        return None
    return day if day and 1970 <= day.year <= 9000 else None


def _number_or_none(text: str) -> int | None:
    return int(text) if text.isascii() and text.isdigit() and len(text) < 10 else None


Flag = Annotated[bool, BeforeValidator(lambda text: text == "true")]
OptionalDay = Annotated[date | None, BeforeValidator(_day_or_none)]
OptionalId = Annotated[UUID | None, BeforeValidator(id_or_none)]
OptionalNumber = Annotated[int | None, BeforeValidator(_number_or_none)]
