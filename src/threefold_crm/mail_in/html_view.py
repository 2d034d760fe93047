"""Makes the HTML of a stored message into a document for a sandboxed frame. Pure.

nh3 decides which tags, attributes and addresses remain. It gets well-nested tags within limits, because an HTML5 parser
needs quadratic time for deep or unclosed ones. Pictures are re-encoded and embedded, so the document loads nothing.
The document is made for each request and stored nowhere: a newer nh3 also cleans older messages.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Iterator
from html import escape
from itertools import islice
from typing import Final
from urllib.parse import unquote

import nh3

from threefold_crm.mail_in import forwards, html_text, mime, parser, quotes
from threefold_crm.mail_in.html_text import HtmlTokenKind, Token
from threefold_crm.mail_in.mime import Person, TooComplex
from threefold_crm.records import previews

MAX_TOKENS: Final = 60_000  # tags, and texts between them
MAX_DEPTH: Final = 400
MAX_PICTURES: Final = 20
_MAX_PICTURES_SIZE: Final = 12 * 2**20  # as embedded
_MAX_REPEATED_SIZE: Final = 20 * 2**20  # a parser can copy all open formatting tags at each further tag
_TAG_SIZE: Final = 20

_TAGS: Final = nh3.ALLOWED_TAGS - {"area", "map", "details", "summary"} | {"address", "big", "font", "section", "tfoot"}
_ATTRIBUTES: Final = {
    "*": {"align", "bgcolor", "class", "dir", "id", "lang", "style", "title", "valign"},
    "a": {"href"},
    "blockquote": {"type"},
    "col": {"span", "width"},
    "font": {"color", "face", "size"},
    "img": {"alt", "height", "src", "width"},
    "li": {"value"},
    "ol": {"start", "type"},
    "table": {"border", "cellpadding", "cellspacing", "width"},
    **{cell: {"colspan", "height", "nowrap", "rowspan", "width"} for cell in ("td", "th")},
}
_PROPERTY: Final = re.compile(
    r"(background|border|font|list-style|margin|padding|text-decoration)(-[a-z-]+)?|(min-)?(width|height)|max-width"
    r"|color|direction|display|float|clear|line-height|table-layout|text-(align|transform)|vertical-align|white-space"
)
# No escapes, no functions except colours, and no lengths relative to the frame: its height follows its content.
_VALUE: Final = re.compile(r"(?>(?:rgb|hsl)a?\([\d\s.,%/]*+\)|\"[\w\s.-]*+\"|'[\w\s.-]*+'|[\w\s#%.,/!+-])++")
_VIEWPORT_LENGTH: Final = re.compile(r"\d[sld]?v(h|b|min|max)\b", re.IGNORECASE)
# These would hide a text that the portal shows, or lay it over another.
_HIDING: Final = re.compile(
    r"display:none|color:(transparent|(rgb|hsl)a?\(([^,]*,){3}\s*0?\.?0*\s*\))|margin[a-z-]*:(.*\s)?-\.?\d"
    r"|(font-size|font|line-height|(max-)?width):(0*\.?0+(?![\d.])|[0-4](\.\d+)?p[xt])",
    re.IGNORECASE,
)
_IMAGE: Final = re.compile(r"(url|[a-z-]{0,20}gradient)\((?>[^()]|\([^()]*+\))*+\)?", re.IGNORECASE)
_COLOUR: Final = re.compile(
    r"#[\da-f]{3,8}\b|(rgb|hsl)a?\([^()]*+\)|(?<![\w.%-])(?!(repeat|scroll|fixed|local|top|bottom|left|right|center"
    r"|cover|contain|auto|space|round|none|transparent|important)\b)[a-z]++(?![-(])",
    re.IGNORECASE,
)
_BACKDROP: Final = "background-color:#999"  # instead of a picture; both white and black text can be read on it
# What a mail program adds to its plain text: addresses of links, names of pictures, and the numbers of lists.
_ADDITIONS: Final = re.compile(
    r"<[^<>\s]*+>|\[(image|cid):[^\[\]]*+\]|\b(https?|mailto|tel|cid):\S++|^[> \t]*+\d++\. ", re.MULTILINE
)
_MAX_WRAPPED_WORDS: Final = 200
_LINK: Final = re.compile(r"(https?|mailto|tel):", re.IGNORECASE)
_EMBEDDED: Final = f"data:{previews.MEDIA_TYPE};base64,"
_BASE_STYLE: Final = """
html { background: #fff; color: #1b1d1f; font: 16px/1.45 system-ui, sans-serif; overflow: auto hidden; }
html > body { display: flow-root !important; margin: 0 !important; padding: 12px 16px !important;
  height: auto !important; min-height: 0 !important; overflow-wrap: break-word; }
body > :first-child, body > div:first-child > :first-child { margin-top: 0; }
body > :last-child, body > div:last-child > :last-child { margin-bottom: 0; }
img { max-width: 100% !important; height: auto !important; }
pre { white-space: pre-wrap; }
blockquote { margin: 0 0 0 4px; padding-left: 12px; border-left: 2px solid #ccc; }
summary { padding-block: 4px; color: #555; font: 14px/1.45 system-ui, sans-serif; cursor: pointer; }
"""


def _preview(data: bytes) -> bytes | None:
    return previews.preview(data, previews.LARGE)


def document_of(
    raw: bytes, *, forwarded_from: str = "", preview: Callable[[bytes], bytes | None] = _preview
) -> str | None:
    """The document for a message; None if it has no HTML, or that exceeds a limit.

    ``forwarded_from``: the author, if ``raw`` is an employee's forward. Only that author's message is shown.
    ``preview``: re-encodes a picture.
    The attributes data-remote and data-missing of the root count the pictures that are left out. The root has
    data-incomplete if the plain text has words that the document lacks.
    """
    mail, content = parser.headers_of(mime.split(raw)[0]), parser.content_of(raw, to_show=True)
    text = content.text if len(mail.subject) <= parser.MAX_LINE_LENGTH else f"{mail.subject}\n{content.text}"

    def original_in(lines: list[str]) -> forwards.Inline | None:
        found = forwards.inline_in(lines, mail.subject, Person(mail.sender_name, mail.sender))
        return next((each for each in found if each.author.address == forwarded_from), None)

    if forwarded_from and (filed := original_in(content.text.split("\n"))):
        text = filed.text
    elif forwarded_from and (attached := forwards.attached_in(content.files)):
        return document_of(attached.data, preview=preview)
    if not content.has_html:
        return None
    html = "<br>".join(content.html)
    try:
        tokens, sheet = _limited(html_text.read_tokens(html)), html_text.style_sheet(html)
    except TooComplex:
        return None
    pictures, (lines, ends) = _Pictures(content.pictures, preview), html_text.lines_of(tokens, sheet)

    def part(start: int, end: int) -> str:
        """The HTML of these lines of the text."""
        first, last = (ends[each - 1] if each else 0 for each in (start, end))
        return _cleaned(_within_ancestors(tokens, first, last if end < len(lines) else len(tokens)), pictures)

    if forwarded_from:
        if (inline := original_in(lines)) is None:
            return None
        body = part(inline.start, inline.end)
    else:
        start, end = quotes.quoted_range(
            lines, mail.subject, has_references=bool(mail.references), to=mail.to + mail.cc
        )
        if start and all(
            token.kind is not HtmlTokenKind.TEXT for each in (start, end) for token in tokens[ends[each - 1] :][:1]
        ):
            body = f"{part(0, start)}<details><summary>Quoted text</summary>{part(start, end)}</details>"
            body += part(end, len(lines)) if end < len(lines) else ""
        else:
            body = part(0, len(lines))
    rules = (f"{each.selector} {{{_declarations(each.declarations)}}}" for each in html_text.rules_of(sheet))
    shown, _ = html_text.lines_of(html_text.read_tokens(body), sheet)
    incomplete = " data-incomplete" if _lacks_words("\n".join(shown), text) else ""
    return (
        f'<!doctype html><html data-remote="{pictures.remote}" data-missing="{pictures.missing}"{incomplete}>'
        f'<meta charset="utf-8"><title>E-mail</title><style>{_BASE_STYLE}</style><style>{" ".join(rules)}</style>'
        f'<body dir="auto">{body}'
    )


def _lacks_words(shown: str, text: str) -> bool:
    """Whether the text has a word that is not shown. In a script without spaces, a line can end within a word."""
    shown = shown.lower()
    known = set(re.findall(r"[^\W_]+", f"{shown} {shown.replace(html_text.STRUCK, '').replace(']', '')}"))
    missing = set(re.findall(r"[^\W_]+", _ADDITIONS.sub(" ", text.lower()))) - known
    return len(missing) > _MAX_WRAPPED_WORDS or any(each.isascii() or each not in shown for each in missing)


def _limited(tokens: Iterator[Token]) -> list[Token]:
    """Collect the tokens of a document. Raises TooComplex if they are too many, too deep or too costly to parse."""
    found = list(islice(tokens, MAX_TOKENS + 1))
    open_sizes, repeated = [0], 0  # at each depth, the size of all open formatting tags
    for token in found:
        if token.kind is HtmlTokenKind.START:
            is_copied = token.name in html_text.FORMATTING or token.name == "a"
            open_sizes.append(open_sizes[-1] + (len(token.source) + _TAG_SIZE if is_copied else 0))
        elif token.kind is HtmlTokenKind.END:
            open_sizes.pop()
        repeated += open_sizes[-1]
        if len(found) > MAX_TOKENS or len(open_sizes) > MAX_DEPTH or repeated > _MAX_REPEATED_SIZE:
            raise TooComplex("its HTML is too large")
    return found


def _within_ancestors(tokens: list[Token], first: int, last: int) -> list[Token]:
    """A range of tokens, after the start tags of the elements in which it begins."""
    ancestors: list[Token] = []
    for number, token in enumerate(tokens):
        if number >= first and token.kind is not HtmlTokenKind.END:
            return ancestors + tokens[number:last]
        if token.kind is HtmlTokenKind.START:
            ancestors.append(token)
        elif token.kind is HtmlTokenKind.END:
            ancestors.pop()
    return []


class _Pictures:
    """The pictures of one document. ``remote`` and ``missing`` count those that it does not show."""

    def __init__(self, parts: dict[str, bytes], preview: Callable[[bytes], bytes | None]) -> None:
        self.remote = self.missing = self._size = 0
        self._parts, self._preview = parts, preview
        self._embedded: dict[str, str] = {}

    def embed(self, address: str) -> str:
        """The picture as a data URL; empty if it is not shown."""
        if address.lower().startswith(("http:", "https:", "//")):
            self.remote += 1
            return ""
        name = unquote(address).lower().removeprefix("cid:")
        if name in self._parts and name not in self._embedded and len(self._embedded) < MAX_PICTURES:
            picture = self._preview(self._parts[name])
            self._embedded[name] = _EMBEDDED + base64.b64encode(picture).decode() if picture else ""
        url = self._embedded.get(name, "")
        if not url or self._size + len(url) > _MAX_PICTURES_SIZE:
            self.missing += 1
            return ""
        self._size += len(url)
        return url


def _cleaned(tokens: list[Token], pictures: _Pictures) -> str:
    return nh3.clean(
        "".join(_written(each, pictures) for each in tokens),
        tags=_TAGS,
        attributes=_ATTRIBUTES,
        attribute_filter=_filtered,
        set_tag_attribute_values={"a": {"target": "_blank"}},
        url_schemes={"http", "https", "mailto", "tel", "data"},
        url_relative="deny",
    )


def _written(token: Token, pictures: _Pictures) -> str:
    """The token as HTML that every parser reads alike. A picture that is not shown becomes its description."""
    name = "div" if token.name == "body" else token.name
    if token.kind is HtmlTokenKind.TEXT:
        return escape(token.text)
    if token.kind is HtmlTokenKind.END:
        return f"</{name}>"
    attributes = token.attributes
    if name == "img":
        attributes["src"] = pictures.embed(attributes.get("src", ""))
        if not attributes["src"]:
            return escape(f"[{attributes['alt']}]") if attributes.get("alt") else ""
    elif re.search(r"url\(\W{0,3}http|^http", attributes.get("background") or attributes.get("style", "")):
        pictures.remote += 1
    if token.name == "body" or "background" in attributes or "url(" in attributes.get("style", "").lower():
        attributes["style"] = _colours(attributes) + attributes.get("style", "")
    return "<" + " ".join([name, *(f'{key}="{escape(value)}"' for key, value in attributes.items())]) + ">"


def _colours(attributes: dict[str, str]) -> str:
    """The attributes that set colours, as CSS. Those of a body have no effect on the div that replaces it."""
    found = [_BACKDROP] if attributes.get("background") else []
    for attribute, name in (("bgcolor", "background-color"), ("text", "color")):
        if value := attributes.get(attribute):
            found.append(f"{name}:{'#' if re.fullmatch(r'[0-9a-fA-F]{6}', value) else ''}{value}")
    return "".join(f"{each};" for each in found)


def _filtered(_tag: str, attribute: str, value: str) -> str | None:
    if attribute == "href":
        return value if _LINK.match(value) else None
    if attribute == "src":
        return value if value.startswith(_EMBEDDED) else None
    return _declarations(value) or None if attribute == "style" else value


def _declarations(source: str) -> str:
    """The harmless CSS declarations. nh3 can only filter by property, and would keep `background: url(...)`."""
    kept: list[str] = []
    for declaration in _IMAGE.sub("url()", source).split(";"):
        name, _, value = (each.strip() for each in declaration.partition(":"))
        name = name.lower()
        if name.startswith("background") and "url()" in value:
            kept.insert(0, _BACKDROP)
            colour = _COLOUR.search(value)
            name, value = "background-color", colour[0] if colour else ""
        name = "min-height" if name == "height" else name  # a longer text would overlap the next one
        is_harmless = _PROPERTY.fullmatch(name) and _VALUE.fullmatch(value) and not _VIEWPORT_LENGTH.search(value)
        if is_harmless and not _HIDING.match(f"{name}:{value[:200]}"):
            kept.append(f"{name}:{value}")
    return ";".join(kept)
