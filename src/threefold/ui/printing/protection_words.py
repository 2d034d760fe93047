"""Says how well a system is protected, in words for the readers of the plan and the CRM's users. Pure.

The plan's findings about the protection and the last drill change at any time, so no approved version and no copy in
the stores has them. They are added, with the time of their measurement, whenever a document is shown or printed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from enum import StrEnum
from typing import Final

from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.words import sentence
from threefold.ui.printing.document import Document, DocumentSection, DocumentTable, Paragraph

_TITLE: Final = "Findings"


class Level(StrEnum):
    """The states of `threefold status`."""

    PROTECTED = "protected"
    DEGRADED = "degraded"
    UNPROTECTED = "unprotected"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class StatusReason:
    """A reason that `threefold status` gives, in its words. Only administrators see it."""

    text: str
    hint: str = ""


@dataclass(frozen=True, slots=True)
class DrillVerdict:
    """What the drills say about the protection.

    ``passed_at`` is when the newest passed drill began, or None if none has passed. ``faults`` reports a failed or
    overdue drill.
    """

    passed_at: datetime | None = None
    faults: tuple[StatusReason, ...] = ()


WORDS: Final = {
    Level.PROTECTED: "Protected",
    Level.DEGRADED: "Protection reduced",
    Level.UNPROTECTED: "Not protected",
    Level.UNKNOWN: "Protection unknown",
}


EXPLANATIONS: Final = {
    Level.PROTECTED: "Every saved change is in the backup, and survives the loss of this site.",
    Level.DEGRADED: "The backup is running, but it has a fault or a limit.",
    Level.UNPROTECTED: "New changes may not reach the backup.",
    Level.UNKNOWN: "The state of the backup cannot be measured now.",
}


_SEVERITIES: Final = {
    Level.DEGRADED: Severity.WARNING,
    Level.UNPROTECTED: Severity.CRITICAL,
    Level.UNKNOWN: Severity.UNKNOWN,
}


def measured_findings(level: Level, faults: Sequence[StatusReason], drills: DrillVerdict | None) -> list[Finding]:
    """List what is wrong with the protection and the drills. ``faults`` has the most severe first.

    A finding's text is for all readers of the plan. Its remedy gives administrators the details and the command.
    """
    others = [each for each in faults if not (drills and each in drills.faults)]
    only_drills = faults and not others
    return [*(() if only_drills else _protection(level, others)), *_drills(drills)]


def _protection(level: Level, faults: Sequence[StatusReason]) -> Iterator[Finding]:
    if level is not Level.PROTECTED:
        cause = faults[0] if faults else StatusReason("", "threefold status")
        yield Finding(
            "protection",
            _SEVERITIES[level],
            f"{WORDS[level]}. {EXPLANATIONS[level]}",
            f"{sentence(cause.text)} {_hint(cause)}".strip(),
        )


def _drills(drills: DrillVerdict | None) -> Iterator[Finding]:
    if drills is None:
        yield Finding("drill-unknown", Severity.WARNING, "The result of the last drill is unknown.")
    elif drills.faults:
        yield from (Finding("drill", Severity.WARNING, sentence(each.text), _hint(each)) for each in drills.faults)
    elif drills.passed_at is None:
        yield Finding(
            "no-drill", Severity.WARNING, "No drill has passed yet.", "To prove the recovery: threefold drill run"
        )


def _hint(fault: StatusReason) -> str:
    return fault.hint and f"Hint: {fault.hint}"


def findings_section(findings: Sequence[str]) -> DocumentSection:
    return DocumentSection(
        _TITLE, (DocumentTable(("Finding",), tuple((text,) for text in findings), "The plan has no findings."),)
    )


def with_measured(document: Document, measured: Sequence[str], at: datetime) -> Document:
    own = [block for section in document.sections if section.title == _TITLE for block in section.blocks]
    written = [row[0] for block in own if isinstance(block, DocumentTable) for row in block.rows]
    when = f"{at.astimezone(UTC):%-d %b %Y, %H:%M:%S} UTC"
    note = Paragraph(f"The protection and the last drill are stated as of {when}. They may have changed since.")
    findings = DocumentSection(_TITLE, (*findings_section([*measured, *written]).blocks, note))
    return replace(document, sections=(*(each for each in document.sections if each.title != _TITLE), findings))
