"""Formats counts and messages for pages. Pure."""

from __future__ import annotations


def plural(number: int, one: str, many: str = "") -> str:
    """``1 issue``, ``2 issues``."""
    return f"{number:,} {one if number == 1 else many or one + 's'}"


def sentence(text: str) -> str:
    """Turn an error message into a sentence: messages are lower case and have no full stop."""
    return text[:1].upper() + text[1:] + ("" if not text or text.endswith((".", "?", "!")) else ".")
