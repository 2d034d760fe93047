"""The earlier parts of the log, as `threefold list` shows them: what ended each, and what can be recovered from it."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any

from threefold.cli.shared.words import moment
from threefold.engine.recover.after_upgrade import last_state_command
from threefold.engine.recover.replay_plan import segment_begin
from threefold.storage.quorum.history import EarlierPart
from threefold.storage.quorum.recovery_reader import Extent
from threefold.storage.vault.manifest import Summary


def earlier_facts(extent: Extent) -> list[dict[str, Any]]:
    return [
        {
            "part": part.number,
            "start": part.start,
            "end": part.end,
            "timeline": part.timeline,
            "ended": part.ended,
            "reason": part.reason,
            "upgraded": bool(part.successor),
        }
        for part in extent.earlier
    ]


def earlier_lines(extent: Extent, summaries: Sequence[Summary]) -> list[str]:
    """One line for each earlier part that still has a snapshot."""
    lines = []
    for part in extent.earlier:
        snapshots = [summary for summary in summaries if summary.part == part.number and _within(summary, part)]
        if snapshots:
            since, until = moment(snapshots[0].stopped), moment(datetime.fromisoformat(part.ended))
            major = snapshots[-1].major
            programs = f", with the programs of PostgreSQL {major}" if len(extent.systems) > 1 else ""
            lines.append(
                f"An earlier part of the log ended {until}, at {part.end}: {part.reason}. Moments from {since} until "
                f"its last commit can be recovered in the same way{programs}. Its last state:\n"
                f"  {last_state_command(snapshots[-1], part.end)}"
            )
    return lines


def _within(snapshot: Summary, part: EarlierPart) -> bool:
    return part.start <= segment_begin(snapshot) and snapshot.stop <= part.end
