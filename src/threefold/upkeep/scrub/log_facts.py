"""Derives from the extent of the log which slots count and which are in segments, for the rules of repair_plan.py."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from threefold.storage.quorum.history import EarlierPart
from threefold.storage.quorum.recovery_reader import Extent
from threefold.storage.quorum.validation import entry_filter
from threefold.upkeep.scrub.repair_plan import LogFacts

_KEPT_STARTS: Final = 3  # slot 0 of the newest epochs is never trimmed (quorum/trim.py)


def log_facts(extent: Extent, earlier: Mapping[int, Extent]) -> LogFacts:
    """Derive the facts about the log's slots that a repair needs. They stay true while a leader writes.

    ``earlier`` holds the earlier parts of the log that have a snapshot. The slots of other earlier parts are not
    needed.
    """
    found = extent.found
    epochs = sorted({span.epoch for span in found.spans} | {extent.epoch})
    spans = (*(span for part in extent.earlier for span in part.spans), *found.spans)
    return LogFacts(
        counts=entry_filter(spans, -1, lambda: -1),
        newest_epoch=extent.epoch,
        covered=found.segment.position if found.segment else (0, 0),
        kept=frozenset(epochs[-_KEPT_STARTS:]),
        earlier=tuple((part.ended_by, _covered(part, earlier.get(part.number))) for part in extent.earlier),
    )


def _covered(part: EarlierPart, extent: Extent | None) -> tuple[int, int]:
    """Return the position (epoch, slot) below which no entry of this earlier part of the log is needed."""
    if extent is None:
        return part.ended_by, 0
    return extent.found.segment.position if extent.found.segment else (0, 0)
