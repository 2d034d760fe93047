"""Reads HTML as a sequence of texts and well-nested tags, in linear time. Pure.

Tags are found with one pattern: `html.parser` of Python 3.11 needs quadratic time for unclosed tags, and one message
could stop all others. Missing end tags are added where a browser would end the element.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from enum import Enum, auto
from html import unescape
from typing import Final, NamedTuple

_MARKUP: Final = re.compile(
    r"<!--.*?(?:-->|\Z)"
    r"|<(?P<hidden>script|style|title|template)\b(?![^<>]*/>)(?P<content>.*?)(?:</(?P=hidden)\s*+>|\Z)"
    r"|<(?P<end>/?)(?P<tag>[a-z][^\s/<>@]*+)(?!@)(?P<attributes>(?>\"[^\"<]*+\"|'[^'<]*+'|[^<>])*+)>"
    r"|<[!?][^<>]*+>",
    re.IGNORECASE | re.DOTALL,
)
_ATTRIBUTE: Final = re.compile(r"""([^\s/="']++)(?:\s*+=\s*+(?:"([^"]*+)"|'([^']*+)'|(\S++)))?""")
_LONG_NUMBER: Final = re.compile(r"&#\d{10,}")  # `unescape` raises for thousands of digits
_VOID: Final = frozenset(
    {"area", "base", "br", "col", "embed", "hr", "img", "input", "link", "meta", "source", "track", "wbr"}
)
_IGNORED: Final = frozenset({"html", "head", "script", "style", "title", "template"})
_TABLE_PARTS: Final = frozenset({"table", "tbody", "thead", "tfoot", "tr", "td", "th"})
_BLOCKS: Final = ("p", "div", "table", "ul", "ol", "dl", "pre", "blockquote", "hr", "h1", "h2", "h3", "h4", "h5", "h6")
# The open elements that a start tag ends.
_ENDS: Final = {
    **dict.fromkeys(_BLOCKS, ("p",)),
    **dict.fromkeys(("td", "th"), ("td", "th")),
    **dict.fromkeys(("dt", "dd"), ("dt", "dd", "p")),
    **dict.fromkeys(("tbody", "tfoot"), ("thead", "tbody", "tr")),
    "tr": ("tr", "td", "th"),
    "li": ("li", "p"),
    "a": ("a",),
}
_LISTS: Final = {"li": ("ul", "ol"), "dt": ("dl",), "dd": ("dl",)}
# These continue after the end of the paragraph in which they began.
FORMATTING: Final = frozenset(
    {"b", "big", "code", "em", "font", "i", "nobr", "s", "small", "strike", "strong", "tt", "u"}
)
_MAX_CONTINUED: Final = 3
_MAX_CONTINUED_LENGTH: Final = 300  # of the attributes, which are read again each time


class Kind(Enum):
    TEXT = auto()
    START = auto()
    END = auto()
    VOID = auto()  # an element without content


class Token(NamedTuple):
    """A text or a tag of an HTML document. ``source`` is the text, or the attributes of the tag, as written."""

    kind: Kind
    name: str = ""
    source: str = ""

    @property
    def text(self) -> str:
        return _unescape(self.source)

    @property
    def attributes(self) -> dict[str, str]:
        found: dict[str, str] = {}
        for each in _ATTRIBUTE.finditer(self.source):
            found.setdefault(each[1].lower(), _unescape(each[2] or each[3] or each[4] or "").strip())
        return found


def read(html: str) -> Iterator[Token]:
    """Each START has its END. Comments, scripts and style sheets are left out."""
    elements, position = _OpenElements(), 0
    for found in _MARKUP.finditer(html):
        if position < found.start():
            yield Token(Kind.TEXT, "", html[position : found.start()])
        position, name = found.end(), (found["tag"] or "").lower()
        if name and name not in _IGNORED:
            yield from elements.end(name) if found["end"] else elements.start(name, found["attributes"])
    yield Token(Kind.TEXT, "", html[position:])
    yield from (Token(Kind.END, each.name) for each in reversed(elements.stack))


def style_sheet(html: str) -> str:
    """The content of all style elements."""
    sheets = (each["content"] for each in _MARKUP.finditer(html) if (each["hidden"] or "").lower() == "style")
    return "\n".join(each.partition(">")[2] for each in sheets)


def _unescape(text: str) -> str:
    return unescape(_LONG_NUMBER.sub("\ufffd", text)) if "&" in text else text


class _OpenElements:
    def __init__(self) -> None:
        self.stack: list[Token] = []
        self._places: defaultdict[str, list[int]] = defaultdict(list)  # in the stack, by name

    def start(self, name: str, attributes: str) -> Iterator[Token]:
        for each in _ENDS.get(name, ()):
            if self._is_open(each):
                yield from self._close(each)
        yield Token(Kind.VOID, name, attributes) if name in _VOID else self._push(Token(Kind.START, name, attributes))

    def end(self, name: str) -> Iterator[Token]:
        if self._is_open(name):
            yield from self._close(name)
        elif name == "br":
            yield Token(Kind.VOID, name)
        elif name == "p":
            yield from (Token(Kind.START, name), Token(Kind.END, name))

    def _is_open(self, name: str) -> bool:
        """An element outside the current table or list does not count."""
        if not (places := self._places[name]):
            return False
        borders = (self._places[each] for each in ("table", *_LISTS.get(name, ())))
        return all(not border or border[-1] <= places[-1] for border in borders)

    def _push(self, token: Token) -> Token:
        self._places[token.name].append(len(self.stack))
        self.stack.append(token)
        return token

    def _close(self, name: str) -> Iterator[Token]:
        place = self._places[name][-1]
        closed = self.stack[place:]
        del self.stack[place:]
        for each in reversed(closed):
            self._places[each.name].pop()
            yield Token(Kind.END, each.name)
        if len(closed) > 1 and name not in _TABLE_PARTS:
            inner = [each for each in closed[1:] if each.name in FORMATTING]
            yield from (
                self._push(each) for each in inner[-_MAX_CONTINUED:] if len(each.source) < _MAX_CONTINUED_LENGTH
            )
