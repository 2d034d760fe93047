"""A document as plain data, which html.py and pdf.py render. Pure. All text is plain text, never markup."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

from threefold.kernel.parsing.json_records import Mandatory, from_json


@dataclass(frozen=True, slots=True)
class Paragraph:
    """Line breaks in the text are kept."""

    text: str


@dataclass(frozen=True, slots=True)
class FactList:
    """Pairs of a label and a value."""

    pairs: tuple[tuple[str, str], ...]


@dataclass(frozen=True, slots=True)
class DocumentTable:
    """A table in a printable document. ``empty`` is the sentence that replaces a table without rows."""

    columns: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]
    empty: Mandatory[str] = "None."

    def rectangular(self) -> tuple[tuple[str, ...], list[tuple[str, ...]]]:
        """The columns and the rows, filled with empty cells to the same length."""
        width = max(map(len, (self.columns, *self.rows)))
        columns, *rows = ((*row, *[""] * (width - len(row))) for row in (self.columns, *self.rows))
        return columns, rows


@dataclass(frozen=True, slots=True)
class Subheading:
    title: str


Block = Paragraph | FactList | DocumentTable | Subheading


@dataclass(frozen=True, slots=True)
class DocumentSection:
    title: str
    blocks: tuple[Block, ...]


@dataclass(frozen=True, slots=True)
class Document:
    """A printable document, independent of its output format. ``footer`` is a line on every printed page."""

    title: str
    subtitle: str
    sections: tuple[DocumentSection, ...]
    footer: Mandatory[str] = ""

    def as_record(self) -> dict[str, Any]:
        """The document for JSON. The stores keep this form, so its field names are part of a format."""
        return asdict(self)

    @classmethod
    def from_record(cls, record: Mapping[str, Any]) -> Document:
        """Build a document from its JSON form. Raises ValueError for an invalid record."""
        return from_json(cls, record)
