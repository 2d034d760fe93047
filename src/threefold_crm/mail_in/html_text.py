"""Converts an HTML body to plain text. Pure.

Links keep their address, quotations get "> " before each line, and struck text becomes "[struck out: text]".
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import groupby
from typing import Final

from threefold_crm.mail_in import html_tokens
from threefold_crm.mail_in.html_styles import Strikes
from threefold_crm.mail_in.html_tokens import Kind, Token

STRUCK: Final = "[struck out: "
_LINK: Final = re.compile(r"(?:https?://|ftp://|mailto:|tel:)(.+)", re.IGNORECASE)
_SPACES: Final = re.compile(r"[ \t\r\n]+")
_PARAGRAPHS: Final = frozenset({"p", "h1", "h2", "h3", "h4", "h5", "h6", "table", "ul", "ol", "pre"})
_LINES: Final = frozenset({"div", "tr", "li", "dt", "dd", "section", "article", "header", "footer", "address", "hr"})
_MAX_QUOTE_DEPTH: Final = 10


def to_text(html: str) -> str:
    return "\n".join(lines_of(html_tokens.read(html), html_tokens.style_sheet(html))[0]).strip("\n")


def lines_of(tokens: Iterable[Token], style_sheet: str) -> tuple[list[str], list[int]]:
    """The lines of the text, and for each line the number of the token that ends it."""
    writer = _Writer(Strikes(style_sheet))
    ends: list[int] = []
    number = 0
    for number, token in enumerate(tokens):
        if token.kind is Kind.TEXT:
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
        name, closing = token.name, token.kind is Kind.END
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
        elif token.kind is Kind.START:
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
        if token.kind is Kind.START:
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
