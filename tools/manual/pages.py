"""Reads the index and the links of the pages, and rewrites a page for the site."""

from __future__ import annotations

import pkgutil
import posixpath
import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import TypeAlias
from urllib.parse import urlsplit

from markdown_it import MarkdownIt

INDEX = "docs/README.md"
MARKDOWN = MarkdownIt().enable("table")
Navigation: TypeAlias = "list[dict[str, str | Navigation]]"

_GENERATED = re.compile(r"^<!-- generated: (\S+) -->$", re.MULTILINE)
_ITEM = re.compile(r"( *)([-*+]|\d+[.)])( +)")


def navigation(index: str) -> Navigation:
    """The index as a tree: a part for each `##`, a section for each `###`, and a page for each link below them."""
    parts: Navigation = []
    part: Navigation = []
    section: Navigation = []
    tokens = MARKDOWN.parse(index)
    for before, token in pairwise(tokens):
        if before.type == "heading_open" and before.tag == "h2":
            part = section = []
            parts.append({token.content: part})
        elif before.type == "heading_open" and before.tag == "h3":
            section = []
            part.append({token.content: section})
        for link, text in pairwise(token.children or []):
            if link.type == "link_open" and (page := _resolve(INDEX, str(link.attrs["href"]))):
                section.append({text.content[:1].upper() + text.content[1:]: page})
    return parts


def listed(entries: Navigation) -> Iterator[str]:
    for entry in entries:
        for target in entry.values():
            yield from [target] if isinstance(target, str) else listed(target)


def linked(page: str, text: str) -> Iterator[str]:
    """The files of the repository that a page links to or shows."""
    for token in MARKDOWN.parse(text):
        for child in token.children or []:
            if target := _resolve(page, str(child.attrs.get("href") or child.attrs.get("src") or "")):
                yield target


def _resolve(page: str, address: str) -> str | None:
    url = urlsplit(address)
    if url.scheme or url.netloc or not url.path:
        return None
    return posixpath.normpath(posixpath.join(posixpath.dirname(page), url.path))


def is_source(path: str) -> bool:
    """Whether the site shows the file as code on a page of its own. A browser would download it otherwise."""
    return Path(path).suffix not in {".md", ".png", ".svg", ".webp"}


def source_page(path: str, text: str) -> str:
    return f"# {path}\n\n``````{Path(path).suffix.removeprefix('.') or 'text'}\n{text}``````\n"


def with_generated(text: str) -> str:
    """Replace each line `<!-- generated: module:function -->` by what the function returns."""
    return _GENERATED.sub(lambda found: pkgutil.resolve_name(found[1])(), text)


def with_source_links(page: str, text: str) -> str:
    def rewrite(link: re.Match[str]) -> str:
        target = _resolve(page, link[1])
        return f"]({link[1].partition('#')[0]}.md)" if target and is_source(target) else link[0]

    return re.sub(r"\]\(([^)\s]+)\)", rewrite, text)


def in_site_dialect(text: str) -> str:
    """Rewrite GitHub's Markdown as Python-Markdown, which Zensical uses.

    There, the content of a list item is indented by four spaces, a block begins after an empty line, and the escape of
    a bar in a table's code stays visible.
    """
    lines = text.split("\n")
    indents = [0] * len(lines)
    starts: set[int] = set()
    for token in MARKDOWN.parse(text):
        if token.map is None or token.type == "inline":
            continue
        first, end = token.map
        if token.type == "list_item_open" and (item := _ITEM.match(lines[first])):
            for number in range(first + 1, end):
                indents[number] += 4 - len(item[2] + item[3])
        elif token.type == "tr_open":
            lines[first] = re.sub(r"`[^`]*`", lambda code: code[0].replace("\\|", "|"), lines[first])
        elif token.type in {"bullet_list_open", "ordered_list_open", "table_open", "fence"}:
            starts |= {first, end}
    return "\n".join(
        ("\n" if number in starts else "") + (" " * indents[number] + line if line else "")
        for number, line in enumerate(lines)
    )
