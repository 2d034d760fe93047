"""The placeholders of scripts and saved replies, such as ``{first_name}``. Pure."""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection, Mapping
from typing import Final

PLACEHOLDERS: Final = {
    "name": "the customer's full name",
    "first_name": "the customer's first name",
    "company": "the customer's company",
    "product": "the product concerned",
    "issue": "the subject of the customer's issue",
    "incident": "the title of the incident",
    "next_update": "the time of the next update",
}
EXAMPLES: Final = {
    "name": "Maria Keller",
    "first_name": "Maria",
    "company": "Keller Logistics",
    "product": "Label printer",
    "issue": "Delivery is late",
    "incident": "Power failure at our main site",
    "next_update": "2026-12-24 14:30 CET",
}
_MAX_NAMED: Final = 5
# Doubled braces are matched too, so that `{{name}}` is refused and does not reach a customer as `{Maria Keller}`.
_PLACEHOLDER: Final = re.compile(r"(?<!\{)\{(\{*+[^{}\n]{0,60}+\}*)\}")


def fill(text: str, values: Mapping[str, object]) -> str:
    """Replace the placeholders that ``values`` has; None is empty. Others stay. A value is not searched again."""

    def value_of(found: re.Match[str]) -> str:
        value = values.get(found[1], found[0])
        return "" if value is None else str(value)

    return _PLACEHOLDER.sub(value_of, text)


def unknown(text: str, allowed: Collection[str] = PLACEHOLDERS) -> list[str]:
    """The names in braces that are not placeholders, each once, without their outer braces."""
    return [name for name in dict.fromkeys(_PLACEHOLDER.findall(text)) if name not in allowed]


def problem(text: str, allowed: Collection[str] = PLACEHOLDERS) -> str:
    """The message for a field with unknown placeholders, with a hint; empty if it has none."""
    names = unknown(text, allowed)
    if not names:
        return ""
    listed = ", ".join(f"{{{name}}}" for name in names[:_MAX_NAMED])
    similar = difflib.get_close_matches(names[0].strip("{} ").lower(), allowed, n=1)
    guess = f"did you mean {{{similar[0]}}}? You" if similar else "you"
    known = " ".join(f"{{{name}}}" for name in allowed)
    return f"unknown placeholder{'s' if len(names) > 1 else ''} {listed}: {guess} can use {known}"
