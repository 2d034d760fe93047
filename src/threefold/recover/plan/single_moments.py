"""Finds the pinned snapshot or the single moment that a target means, and explains a target in a gap. Pure.

A single moment is a snapshot after which prune has left a gap in the log (vault/copy_records.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta

from threefold.kernel.errors import BadInput, NotFound
from threefold.kernel.output.words import moment
from threefold.kernel.parsing.time_text import iso
from threefold.recover.plan.targets import Pinned, Position, Target, Time
from threefold.storage.vault.copy_records import CopyRecords
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.revisions import original


def pinned_snapshot(snapshots: Sequence[Summary], records: CopyRecords, target: Pinned) -> Summary:
    """Return the snapshot of a pin. Raises BadInput, NotFound or Unavailable."""
    name, *others = sorted({each.snapshot for each in records.named(target.name)})
    if others:  # a command was killed before it could withdraw its pin
        commands = "".join(f"\n{moment_command(each)}" for each in (name, *others))
        raise BadInput(f"several snapshots are pinned as {target.name}", hint=f"choose one:{commands}")
    for each in snapshots:
        if original(each.id) == name:
            return each
    raise NotFound(
        f"snapshot {name} is pinned as {target.name}, but no answering store has its manifest intact",
        hint="see `threefold verify`; after an attack, try `threefold store unhide`",
    )


def single_at(snapshots: Sequence[Summary], target: Target) -> Summary | None:
    """Return the single moment that a time or a position names, if any.

    Commands round a snapshot's time up to the second. A time that was rounded down counts too.
    """
    if isinstance(target, Position):
        return next((each for each in reversed(snapshots) if each.is_single and each.stop == target.lsn), None)
    if not isinstance(target, Time):
        return None
    near = [each for each in snapshots if abs(each.stopped - target.at) < timedelta(seconds=1)]
    best = min(near, key=lambda each: (each.stopped > target.at, abs(each.stopped - target.at)), default=None)
    return best if best and best.is_single else None


def time_target(at: datetime) -> str:
    """Return the value of ``--to`` for the time of a snapshot, rounded up to the second."""
    return iso((at + timedelta(microseconds=999_999)).replace(microsecond=0))


def with_exact_time(snapshots: Sequence[Summary], target: Target) -> Target:
    """Give a time that names a single moment its fraction of a second, by which its part of the log is found."""
    single = single_at(snapshots, target)
    return Time(single.stopped) if single and isinstance(target, Time) else target


def moment_command(snapshot: str) -> str:
    """Return the command that recovers the moment of a snapshot. An old copy must not run its jobs again."""
    return f"threefold recover --to immediate --snapshot {original(snapshot)} --into DIR --isolated"


def gap_error(target: Target, before: Summary, snapshots: Sequence[Summary]) -> BadInput:
    """Build the error for a target after the single moment ``before``. It offers that and the next of ``snapshots``."""
    later = (each for each in snapshots if (each.part, each.stop) > (before.part, before.stop))
    after = min(later, key=lambda each: (each.part, each.stop), default=None)
    if after is None:
        return BadInput(
            f"snapshot {original(before.id)} is a single moment: the log after it is not kept",
            hint=f"recover that moment:{_offer('taken', before)}",
        )
    return BadInput(
        f"{target} is between two old copies, where no log is kept",
        hint=f"recover one of the nearest moments:{_offer('before', before)}{_offer('after', after)}",
    )


def _offer(label: str, snapshot: Summary) -> str:
    """Return the lines of a hint with the time of a snapshot and its command."""
    return f"\n{label}, {moment(snapshot.stopped)}:\n  {moment_command(snapshot.id)}"
