"""Renders a document as HTML. Pure. All text is escaped, and the page loads nothing from elsewhere."""

from __future__ import annotations

import re
from html import escape

from threefold.ui.printing.document import Block, Document, DocumentSection, DocumentTable, FactList, Paragraph

_MIN_SECTIONS_FOR_CONTENTS = 5
_MAX_SHORT_CELL = 12
_NOT_TEXT = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\x7f\ud800-\udfff]")

STYLE = """
:root { color-scheme: light dark; --text: #1b2430; --muted: #525e6e; --line: #d3d9e0; --fill: #eef2f6;
  --accent: #17497d; --paper: #fff; }
@media screen and (prefers-color-scheme: dark) { :root { --text: #e6eaf0; --muted: #a9b4c2; --line: #3a4553;
  --fill: #222b36; --accent: #9cc4f0; --paper: #151b23; } }
* { box-sizing: border-box; }
body { margin: 0 auto; max-width: 62rem; padding: 1.5rem 1rem 3rem; color: var(--text); background: var(--paper);
  font: 1rem/1.5 system-ui, sans-serif; overflow-wrap: anywhere; }
h1 { margin: 0; font-size: 1.75rem; line-height: 1.2; }
h2 { margin: 2.25rem 0 .75rem; padding-bottom: .25rem; border-bottom: 2px solid var(--accent); color: var(--accent);
  font-size: 1.25rem; }
h3 { margin: 1.5rem 0 .5rem; font-size: 1.05rem; }
h2, h3 { break-after: avoid; }
a { color: var(--accent); }
p { margin: .5rem 0; }
header p, footer, .empty, dt { color: var(--muted); }
nav ul { margin: 1rem 0; padding: .75rem 1rem; columns: 18rem; list-style: none; background: var(--fill); }
nav a { display: block; padding: .15rem 0; }
dl { display: grid; grid-template-columns: 14rem minmax(0, 1fr); margin: .5rem 0; }
dt, dd { margin: 0; padding: .3rem .5rem .3rem 0; border-bottom: 1px solid var(--line); }
table { width: 100%; margin: .75rem 0; border-collapse: collapse; font-size: .925rem; }
th, td { padding: .35rem .5rem; border-bottom: 1px solid var(--line); text-align: start; vertical-align: top; }
th { background: var(--fill); overflow-wrap: normal; }
td.short { white-space: nowrap; }
tr { break-inside: avoid; }
footer { margin-top: 2.5rem; font-size: .85rem; }
@media screen and (max-width: 40rem) {
  dl, table, tbody, tr, td { display: block; }
  dt { padding-bottom: 0; border: 0; font-size: .85rem; }
  dd { min-height: 1.8rem; padding-top: 0; }
  thead, td:empty { display: none; }
  tr { margin-bottom: .5rem; padding: .35rem 0; border: 1px solid var(--line); border-radius: .35rem; }
  td { display: grid; grid-template-columns: 6.5rem minmax(0, 1fr); gap: .5rem; padding: .1rem .5rem; border: 0; }
  td.short { white-space: normal; }
  td::before { content: attr(data-label); color: var(--muted); }
}
@page { margin: 18mm; @bottom-right { content: counter(page) " / " counter(pages); font: 8pt sans-serif; } }
@media print { html { font-size: 10pt; } body { max-width: none; padding: 0; } nav { display: none; } }
"""


def to_html(document: Document) -> str:
    """One self-contained page without scripts."""
    subtitle = f'<p dir="auto">{_text(document.subtitle)}</p>' if document.subtitle else ""
    footer = f'<footer dir="auto">{_text(document.footer)}</footer>\n' if document.footer else ""
    return (
        '<!doctype html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n<link rel="icon" href="data:,">\n'
        f"<title>{_escaped(document.title)}</title>\n<style>{STYLE}</style>\n</head>\n<body>\n"
        f'<header><h1 dir="auto">{_text(document.title)}</h1>{subtitle}</header>\n{_contents(document)}'
        f"<main>\n{_sections(document)}</main>\n{footer}</body>\n</html>\n"
    )


def _contents(document: Document) -> str:
    if len(document.sections) < _MIN_SECTIONS_FOR_CONTENTS:
        return ""
    links = "".join(
        f'<li><a href="#section-{number}">{_escaped(section.title)}</a></li>'
        for number, section in enumerate(document.sections, 1)
    )
    return f'<nav aria-label="Contents"><ul>{links}</ul></nav>\n'


def _sections(document: Document) -> str:
    return "".join(_section(section, number) for number, section in enumerate(document.sections, 1))


def _section(section: DocumentSection, number: int) -> str:
    blocks = "\n".join(map(_block, section.blocks))
    return f'<section id="section-{number}">\n<h2 dir="auto">{_text(section.title)}</h2>\n{blocks}\n</section>\n'


def _block(block: Block) -> str:
    if isinstance(block, Paragraph):
        return f'<p dir="auto">{_text(block.text)}</p>'
    if isinstance(block, FactList):
        pairs = "".join(f'<dt>{_text(label)}</dt><dd dir="auto">{_text(value)}</dd>' for label, value in block.pairs)
        return f"<dl>{pairs}</dl>" if pairs else ""
    if isinstance(block, DocumentTable):
        return _table(block)
    return f'<h3 dir="auto">{_text(block.title)}</h3>'


def _table(table: DocumentTable) -> str:
    if not table.rows:
        return f'<p class="empty">{_text(table.empty)}</p>'
    columns, rows = table.rectangular()
    cells = [
        f'<td dir="auto" data-label="{_escaped(column)}"'
        + (' class="short">' if all(len(row[index]) <= _MAX_SHORT_CELL for row in rows) else ">")
        for index, column in enumerate(columns)
    ]
    head = "".join(f'<th scope="col">{_text(column)}</th>' if column else "<td></td>" for column in columns)
    body = "\n".join(
        "<tr>" + "".join(f"{cell}{_text(value)}</td>" for cell, value in zip(cells, row, strict=True)) + "</tr>"
        for row in rows
    )
    return f"<table>\n<thead><tr>{head}</tr></thead>\n<tbody>\n{body}\n</tbody>\n</table>"


def _text(text: str) -> str:
    return "<br>".join(map(_escaped, text.splitlines()))


def _escaped(text: str) -> str:
    return escape(_NOT_TEXT.sub("\ufffd", text))
