"""Finds the telephone numbers in a text, for links that a telephone dials. Pure."""

from __future__ import annotations

import re
from typing import Final

from markupsafe import Markup, escape

_NUMBER: Final = re.compile(
    r"(?<![\w@.+])(\+?\(?\d[\d ()./\u00a0\u2011\u2013-]{1,30}\d)(?: ?(?:x|ext\.?) ?(\d{1,6}))?(?![\w@])"
)
_MIN_DIGITS: Final = 3


def with_phone_links(text: str) -> Markup:
    """The text as HTML, with a link for each number."""
    parts, end = [], 0
    for match in _NUMBER.finditer(text):
        written = match[1].replace("(0)", "") if match[1].startswith(("+", "00")) else match[1]
        number = re.sub(r"[^\d+]", "", written)
        if len(number) >= _MIN_DIGITS:
            target = number + (f";ext={match[2]}" if match[2] else "")
            parts += [escape(text[end : match.start()]), Markup('<a href="tel:{}">{}</a>').format(target, match[0])]
            end = match.end()
    return Markup().join([*parts, escape(text[end:])])
