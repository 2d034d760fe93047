"""Adds the findings about the protection and the last drill to the document of a plan. Pure.

They change at any time, so no approved version and no copy in the stores has them. They are added, with the time of
their measurement, whenever a document is shown or printed.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final

from threefold.ui.printing.document import Document, Paragraph, Section, Table

_TITLE: Final = "Findings"


def findings_section(findings: Sequence[str]) -> Section:
    return Section(_TITLE, (Table(("Finding",), tuple((text,) for text in findings), "The plan has no findings."),))


def with_measured(document: Document, measured: Sequence[str], at: datetime) -> Document:
    own = [block for section in document.sections if section.title == _TITLE for block in section.blocks]
    written = [row[0] for block in own if isinstance(block, Table) for row in block.rows]
    when = f"{at.astimezone(UTC):%-d %b %Y, %H:%M:%S} UTC"
    note = Paragraph(f"The protection and the last drill are stated as of {when}. They may have changed since.")
    findings = Section(_TITLE, (*findings_section([*measured, *written]).blocks, note))
    return replace(document, sections=(*(each for each in document.sections if each.title != _TITLE), findings))
