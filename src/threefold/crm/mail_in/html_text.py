"""Converts an HTML body to plain text. Links keep their address, and quotations get "> " before each line. Pure.

The result is stored and shown as text, so no tag of a message reaches a page. Tags are found with one linear pattern:
`html.parser` of Python 3.11 needs quadratic time for unclosed tags, and one message could stop all others.
"""

from __future__ import annotations

import re
from html import unescape
from typing import Final

_MARKUP: Final = re.compile(
    r"<!--.*?(?:-->|\Z)"
    r"|<(?P<hidden>script|style|title|template)\b(?![^<>]*/>).*?(?:</(?P=hidden)\s*+>|\Z)"
    r"|<(?P<end>/?)(?P<tag>[a-z][^\s/<>@]*+)(?!@)(?P<attributes>(?>\"[^\"<]*+\"|'[^'<]*+'|[^<>])*+)>"
    r"|<[!?][^<>]*+>",
    re.IGNORECASE | re.DOTALL,
)
_ATTRIBUTE: Final = re.compile(r"""\s(href|alt)\s*+=\s*+(?:"([^"]*+)"|'([^']*+)'|(\S++))""", re.IGNORECASE)
_LONG_NUMBER: Final = re.compile(r"&#\d{10,}")  # `unescape` raises for thousands of digits
_LINK: Final = re.compile(r"(?:https?://|ftp://|mailto:|tel:)(.+)", re.IGNORECASE)
_SPACES: Final = re.compile(r"[ \t\r\n]+")
_PARAGRAPHS: Final = frozenset({"p", "h1", "h2", "h3", "h4", "h5", "h6", "table", "ul", "ol", "pre"})
_LINES: Final = frozenset({"div", "tr", "li", "dt", "dd", "section", "article", "header", "footer", "address", "hr"})
_MAX_QUOTE_DEPTH: Final = 10


def to_text(html: str) -> str:
    writer = _Writer()
    position = 0
    for found in _MARKUP.finditer(html):
        writer.text(html[position : found.start()])
        position = found.end()
        if found["tag"]:
            writer.tag(found["tag"].lower(), found["attributes"], closing=bool(found["end"]))
    writer.text(html[position:])
    writer.end_line()
    return "\n".join(writer.lines).strip("\n")


def _unescape(text: str) -> str:
    return unescape(_LONG_NUMBER.sub("\ufffd", text))


def _attribute(attributes: str, name: str) -> str:
    values = (
        each[2] or each[3] or each[4] or "" for each in _ATTRIBUTE.finditer(attributes) if each[1].lower() == name
    )
    return _unescape(next(values, "")).strip()


class _Writer:
    def __init__(self) -> None:
        self.lines: list[str] = []
        self._line: list[str] = []
        self._quote_depth = 0
        self._preformatted = False
        self._link = ""
        self._link_text: list[str] = []
        self._lists: list[int | None] = []  # the last number of each open list; None for bullets

    def text(self, source: str) -> None:
        text = _unescape(source)
        if self._link:
            self._link_text.append(text)
        first, *others = text.split("\n") if self._preformatted else [_SPACES.sub(" ", text)]
        self._line.append(first)
        for line in others:
            self.end_line(always=True)
            self._line.append(line)

    def tag(self, name: str, attributes: str, *, closing: bool) -> None:
        if name == "br":
            self.end_line(always=True)
        elif name == "a":
            self._end_link()
            self._link = "" if closing else _attribute(attributes, "href")
        elif name == "img" and (description := _attribute(attributes, "alt")):
            self._line.append(f"[{' '.join(description.split())}]")
        elif name in ("td", "th") and not closing and any(part.strip() for part in self._line[-3:]):
            self._line.append(" | ")
        elif name == "blockquote":
            self.end_line()
            self._quote_depth = max(self._quote_depth + (-1 if closing else 1), 0)
        elif name in _LINES or name in _PARAGRAPHS:
            self._block(name, closing=closing)

    def end_line(self, *, always: bool = False) -> None:
        """End the line if it has text. ``always``: also an empty one, unless the line before it is empty too."""
        line = "".join(self._line)
        line = (line if self._preformatted else _SPACES.sub(" ", line).lstrip(" ")).replace("\xa0", " ").rstrip()
        self._line.clear()
        if line or (always and self.lines and self.lines[-1].strip("> ")):
            self.lines.append(("> " * min(self._quote_depth, _MAX_QUOTE_DEPTH) + line).rstrip())

    def _block(self, name: str, *, closing: bool) -> None:
        self.end_line()
        if name in _PARAGRAPHS and closing:
            self.end_line(always=True)
        if name == "pre":
            self._preformatted = not closing
        elif name in ("ul", "ol"):
            if not closing:
                self._lists.append(0 if name == "ol" else None)
            elif self._lists:
                self._lists.pop()
        elif name == "li" and not closing:
            self._line.append(self._list_mark())

    def _list_mark(self) -> str:
        last = self._lists[-1] if self._lists else None
        if last is None:
            return "- "
        self._lists[-1] = last + 1
        return f"{last + 1}. "

    def _end_link(self) -> None:
        """Add the address of a link, unless its text is that address."""
        target, shown = _LINK.fullmatch(self._link), "".join(self._link_text).strip().rstrip("/")
        if target and shown not in (target[0].rstrip("/"), target[1].rstrip("/")):
            self._line.append(f" <{target[0]}>")
        self._link_text.clear()
