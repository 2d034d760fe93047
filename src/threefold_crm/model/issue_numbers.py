"""Reads the number of an issue from a search text. Pure."""

from __future__ import annotations

import re
from typing import Final

from threefold.kernel.parsing.time_text import clean

_NUMBER: Final = re.compile(r"# ?([1-9][0-9]{0,8})\b|^(?:issue )?([1-9][0-9]{0,8})$", re.IGNORECASE)


def search_for(text: str) -> int | None:
    """The number in ``1234``, ``issue 1234``, or any text with ``#1234``, such as the subject of an e-mail."""
    found = _NUMBER.search(clean(text))
    return int(found[1] or found[2]) if found else None
