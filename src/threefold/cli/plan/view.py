"""The plan and the incidents for a terminal. Tables become lists, which fit 80 columns. Pure."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator
from typing import Final

from rich.text import Text

from threefold.features.plan import documents
from threefold.features.plan.call_rules import CENTRES
from threefold.features.plan.copies import PlanCopy
from threefold.features.plan.overview import Measured, Overview, ago
from threefold.ui.printing.document import Block, Document, Facts, Paragraph, Table

_WIDTH: Final = 79
_MAX_LABEL: Final = 24
_CONTROL: Final = re.compile("[\x00-\x09\x0b-\x1f\x7f-\x9f\ud800-\udfff]")


def plan(overview: Overview, copy: PlanCopy, measured: Measured) -> list[Text]:
    title, subtitle, *sections = document(documents.plan_document(copy, measured))
    return [title, subtitle, paragraph(overview.age(copy)), *_incidents(overview), *sections]


def without_plan(overview: Overview) -> list[Text]:
    hint = "" if overview.has_crm else f" To have one, {overview.hint_without_plan}."
    return [paragraph(f"The stores have no plan.{hint}"), *_incidents(overview)]


def document(content: Document) -> list[Text]:
    lines = [paragraph(content.title, style="bold"), paragraph(content.subtitle)]
    for section in content.sections:
        lines += [Text(), paragraph(section.title, style="bold underline")]
        for number, block in enumerate(section.blocks):
            follows_heading = not number or not isinstance(section.blocks[number - 1], Paragraph | Facts | Table)
            lines += [*([] if follows_heading else [Text()]), *_block(block)]
    return lines


def paragraph(text: str, *, first: str = "", style: str = "") -> Text:
    """Wrapped text. ``first`` begins its first line, and the other lines are indented as far."""
    width = _WIDTH - len(first)
    plain = _CONTROL.sub(" ", text.replace("\r\n", "\n"))
    lines = [each for line in plain.split("\n") for each in textwrap.wrap(line, width, break_on_hyphens=False) or [""]]
    return Text(_CONTROL.sub(" ", first) + f"\n{' ' * len(first)}".join(lines), style=style)


def _incidents(overview: Overview) -> Iterator[Text]:
    if overview.call_log:
        yield paragraph(f"The last successful switch sent the calls to {CENTRES[overview.centre]}.")
    if overview.incidents:
        yield from (Text(), paragraph("Incidents", style="bold underline"))
        for each in overview.incidents:
            text = f"{each.title} ({each.state}, began {ago(each.began_at, overview.now)})"
            yield paragraph(text, first=f"{each.id[-8:]}  ", style="red" if each.is_open else "")
        yield paragraph(f"To see one: threefold plan show --incident {overview.incidents[0].id[-8:]}")


def _block(block: Block) -> Iterator[Text]:
    if isinstance(block, Paragraph):
        yield paragraph(block.text, first="  ")
    elif isinstance(block, Facts):
        yield from _pairs(block.pairs)
    elif isinstance(block, Table):
        yield from _table(block)
    else:
        yield paragraph(block.title, first="  ", style="bold")


def _table(table: Table) -> Iterator[Text]:
    columns, rows = table.rectangular()
    if not rows:
        yield paragraph(table.empty, first="  ")
    for number, row in enumerate(rows):
        if len(columns) == 1:
            yield paragraph(row[0], first="  - ")
        elif columns[0] == "No.":
            yield paragraph(row[1], first=f"{row[0]:>3}. ")
            yield from _pairs(tuple(zip(columns[2:], row[2:], strict=True)), indent=5)
        else:
            yield from [*([Text()] if number else []), *_pairs(tuple(zip(columns, row, strict=True)))]


def _pairs(pairs: tuple[tuple[str, str], ...], indent: int = 2) -> Iterator[Text]:
    width = min(max((len(label) for label, _ in pairs), default=0), _MAX_LABEL)
    for label, value in pairs:
        if value and len(label) > width:
            yield paragraph(f"{label}: {value}", first=" " * indent)
        elif value:
            yield paragraph(value, first=f"{' ' * indent}{label + ':':<{width + 2}}")
