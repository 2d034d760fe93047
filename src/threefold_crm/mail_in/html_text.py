"""Reads an HTML body in linear time: as texts and well-nested tags, and from these as plain text. Pure.

Tags are found with one pattern: `html.parser` of Python 3.11 needs quadratic time for unclosed tags, and one message
could stop all others. Missing end tags are added where a browser would end the element.

Of the CSS, only the simple rules are read, and which elements they strike out.

In the plain text, links keep their address, quotations get "> " before each line, and struck text becomes "[struck out:
text]".
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from enum import Enum, auto
from html import unescape
from itertools import groupby, islice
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


_COMMENT: Final = re.compile(r"/\*.*?(?:\*/|\Z)|<!--|-->", re.DOTALL)
_PIECE: Final = re.compile(r"([^{}]*+)([{}]|\Z)")
_SELECTOR: Final = re.compile(r"[\w\s.#>*-]{1,200}")  # names, classes, ids, and their descendants
_FEATURE: Final = re.compile(r"[.#]?[\w-]+")
_DECORATION: Final = re.compile(r"(?<![\w-])text-decoration(?:-line)?\s*+:([^;]*+)", re.IGNORECASE)
_STRUCK_TAGS: Final = frozenset({"s", "strike", "del"})
_MAX_RULES: Final = 2000
_MAX_RULES_OF_NAME: Final = 10  # that set the decoration for one tag, class or id


STRUCK: Final = "[struck out: "
_LINK: Final = re.compile(r"(?:https?://|ftp://|mailto:|tel:)(.+)", re.IGNORECASE)
_SPACES: Final = re.compile(r"[ \t\r\n]+")
_PARAGRAPHS: Final = frozenset({"p", "h1", "h2", "h3", "h4", "h5", "h6", "table", "ul", "ol", "pre"})
_LINES: Final = frozenset({"div", "tr", "li", "dt", "dd", "section", "article", "header", "footer", "address", "hr"})
_MAX_QUOTE_DEPTH: Final = 10


class HtmlTokenKind(Enum):
    TEXT = auto()
    START = auto()
    END = auto()
    VOID = auto()  # an element without content


class Token(NamedTuple):
    """A text or a tag of an HTML document. ``source`` is the text, or the attributes of the tag, as written."""

    kind: HtmlTokenKind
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


def read_tokens(html: str) -> Iterator[Token]:
    """Each START has its END. Comments, scripts and style sheets are left out."""
    elements, position = _OpenElements(), 0
    for found in _MARKUP.finditer(html):
        if position < found.start():
            yield Token(HtmlTokenKind.TEXT, "", html[position : found.start()])
        position, name = found.end(), (found["tag"] or "").lower()
        if name and name not in _IGNORED:
            yield from elements.end(name) if found["end"] else elements.start(name, found["attributes"])
    yield Token(HtmlTokenKind.TEXT, "", html[position:])
    yield from (Token(HtmlTokenKind.END, each.name) for each in reversed(elements.stack))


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
        yield (
            Token(HtmlTokenKind.VOID, name, attributes)
            if name in _VOID
            else self._push(Token(HtmlTokenKind.START, name, attributes))
        )

    def end(self, name: str) -> Iterator[Token]:
        if self._is_open(name):
            yield from self._close(name)
        elif name == "br":
            yield Token(HtmlTokenKind.VOID, name)
        elif name == "p":
            yield from (Token(HtmlTokenKind.START, name), Token(HtmlTokenKind.END, name))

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
            yield Token(HtmlTokenKind.END, each.name)
        if len(closed) > 1 and name not in _TABLE_PARTS:
            inner = [each for each in closed[1:] if each.name in FORMATTING]
            yield from (
                self._push(each) for each in inner[-_MAX_CONTINUED:] if len(each.source) < _MAX_CONTINUED_LENGTH
            )


class Rule(NamedTuple):
    selector: str
    declarations: str


def rules_of(sheet: str) -> list[Rule]:
    """The rules with simple selectors, one for each selector. Those within @media and other at-rules are left out."""
    return list(islice(_rules(sheet), _MAX_RULES))


def _rules(sheet: str) -> Iterator[Rule]:
    depth, selectors = 0, ""
    for text, brace in (each.groups() for each in _PIECE.finditer(_COMMENT.sub(" ", sheet))):
        if brace == "{":
            selectors, depth = "" if depth else text.rpartition(";")[2].strip(), depth + 1
        else:
            if selectors and not selectors.startswith("@"):
                names = (each.strip() for each in selectors.split(","))
                yield from (Rule(each, text[:2000]) for each in names if _SELECTOR.fullmatch(each))
            selectors, depth = "", max(depth - 1, 0)


def _strikes(declarations: str) -> bool | None:
    """Whether the declarations strike text out; None if they set no decoration."""
    values = _DECORATION.findall(declarations)
    return "line-through" in values[-1].lower() if values else None


class _Decoration(NamedTuple):
    """A rule that sets the decoration. Of two such rules, the greater one applies."""

    rank: tuple[int, ...]
    strikes: bool
    own: frozenset[str]
    ancestors: frozenset[str]


class Strikes:
    """Follows the start and end tags of a document, and knows whether the text at the current place is struck out."""

    def __init__(self, sheet: str) -> None:
        self._rules: dict[str, list[_Decoration]] = {}
        self._open: list[tuple[bool, frozenset[str]]] = []
        self._ancestors: Counter[str] = Counter({"html": 1, "body": 1})
        for number, rule in enumerate(rules_of(sheet) if "line-through" in sheet.lower() else ()):
            *outer, last = rule.selector.lower().replace(">", " ").split() or [""]
            own, ancestors = _FEATURE.findall(last), _FEATURE.findall(" ".join(outer))
            if own and (strikes := _strikes(rule.declarations)) is not None:
                rank = (rule.selector.count("#"), rule.selector.count("."), len(own + ancestors), number)
                if len(rules := self._rules.setdefault(own[-1], [])) < _MAX_RULES_OF_NAME:
                    rules.append(_Decoration(rank, strikes, frozenset(own), frozenset(ancestors)))

    @property
    def is_struck(self) -> bool:
        return bool(self._open) and self._open[-1][0]

    def start(self, tag: Token) -> None:
        attributes = tag.attributes if self._rules or "text-decoration" in tag.source.lower() else {}
        strikes, features = _strikes(attributes.get("style", "")), frozenset[str]()
        if self._rules:
            classes = (f".{each}" for each in attributes.get("class", "").lower().split())
            features = frozenset({tag.name, f"#{attributes.get('id', '').lower()}", *classes})
            matching = [rule for each in features for rule in self._rules.get(each, ()) if self._fits(rule, features)]
            strikes = max(matching).strikes if matching and strikes is None else strikes
            self._ancestors.update(features)
        self._open.append((self.is_struck or (tag.name in _STRUCK_TAGS if strikes is None else strikes), features))

    def end(self) -> None:
        if features := self._open.pop()[1]:
            self._ancestors.subtract(features)

    def _fits(self, rule: _Decoration, features: frozenset[str]) -> bool:
        return rule.own <= features and all(self._ancestors[each] for each in rule.ancestors)


def to_text(html: str) -> str:
    return "\n".join(lines_of(read_tokens(html), style_sheet(html))[0]).strip("\n")


def lines_of(tokens: Iterable[Token], style_sheet: str) -> tuple[list[str], list[int]]:
    """The lines of the text, and for each line the number of the token that ends it."""
    writer = _Writer(Strikes(style_sheet))
    ends: list[int] = []
    number = 0
    for number, token in enumerate(tokens):
        if token.kind is HtmlTokenKind.TEXT:
            writer.text(token.text)
        else:
            writer.tag(token)
        ends += [number] * (len(writer.lines) - len(ends))
    writer.end_line()
    return writer.lines, ends + [number + 1] * (len(writer.lines) - len(ends))


def as_struck(text: str) -> str:
    """The text with the mark around each of its lines. A line that is quoted or read alone keeps its mark."""
    return re.sub(r"\S(?:[^\n]*\S)?", lambda found: f"{STRUCK}{found[0]}]", text)


class _Writer:
    def __init__(self, strikes: Strikes) -> None:
        self.lines: list[str] = []
        self._strikes = strikes
        self._line: list[tuple[bool, str]] = []  # each piece, and whether it is struck out
        self._quote_depth = 0
        self._preformatted = False
        self._divisions: list[bool] = []  # for each open div, whether it has Outlook's header lines
        self._link = ""
        self._link_text: list[str] = []
        self._lists: list[int | None] = []  # the last number of each open list; None for bullets

    def text(self, text: str) -> None:
        if self._link:
            self._link_text.append(text)
        first, *others = text.split("\n") if self._preformatted else [_SPACES.sub(" ", text)]
        self._add(first)
        for line in others:
            self.end_line(always=True)
            self._add(line)

    def tag(self, token: Token) -> None:
        name, closing = token.name, token.kind is HtmlTokenKind.END
        if name == "br":
            self.end_line(always=True)
        elif name == "a":
            self._end_link()
            self._link = "" if closing else token.attributes.get("href", "")
        elif name == "img" and (description := token.attributes.get("alt")):
            self._add(f"[{' '.join(description.split())}]")
        elif name in ("td", "th") and not closing and any(piece.strip() for _, piece in self._line[-3:]):
            self._line.append((False, " | "))
        elif name == "blockquote":
            self.end_line()
            self._quote_depth += -1 if closing else 1
        elif name in _LINES or name in _PARAGRAPHS:
            self._block(name, closing=closing)
        if name == "div":
            self._division(token)
        if closing:
            self._strikes.end()
        elif token.kind is HtmlTokenKind.START:
            self._strikes.start(token)

    def end_line(self, *, always: bool = False) -> None:
        """End the line if it has text. ``always``: also an empty one, unless the line before it is empty too.

        A line with only a no-break space is an empty line.
        """
        line = ""
        if self._line:
            always = always or any("\xa0" in text for _, text in self._line)
            runs = ((key, "".join(text for _, text in run)) for key, run in groupby(self._line, lambda each: each[0]))
            line = "".join(as_struck(text) if is_struck else text for is_struck, text in runs)
            line = (line if self._preformatted else _SPACES.sub(" ", line).lstrip(" ")).replace("\xa0", " ").rstrip()
            self._line.clear()
        if line or (always and self.lines and self.lines[-1].strip("> ")):
            self.lines.append(("> " * min(self._quote_depth, _MAX_QUOTE_DEPTH) + line).rstrip())

    def _add(self, text: str) -> None:
        """A space joins the piece before it, so that struck words with spaces between them get one mark."""
        is_space = bool(self._line) and not text.strip()
        self._line.append((self._line[-1][0] if is_space else self._strikes.is_struck, text))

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
            self._line.append((False, self._list_mark()))

    def _division(self, token: Token) -> None:
        """An empty line separates Outlook's header lines from the text below them."""
        if token.kind is HtmlTokenKind.START:
            self._divisions.append("divRplyFwdMsg" in token.source)
        elif self._divisions and self._divisions.pop():
            self.end_line(always=True)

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
            self._add(f" <{target[0]}>")
        self._link_text.clear()
