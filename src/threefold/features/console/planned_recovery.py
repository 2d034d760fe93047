"""What a recovery to a typed moment would restore, how long it would take, and why it cannot start.

Where histories are undecided (recover/plan/log_histories.py), the preview offers the choice between them.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta, tzinfo
from pathlib import Path
from typing import Any, Final
from zoneinfo import ZoneInfo

from threefold.features.cost.measurements import last_recovery
from threefold.features.drill.reports.stored_reports import StoredReports
from threefold.features.drill.stored_estimate import reported_files
from threefold.features.undo.names import parse_local_moment
from threefold.kernel.errors import BadInput, NotFound, Refused, ThreefoldError
from threefold.kernel.output.words import duration, size
from threefold.kernel.parsing.time_text import clean, iso
from threefold.protect.components import Components
from threefold.protect.production.open_fork import OpenFork
from threefold.recover.before.first_questions import points_of_all_parts
from threefold.recover.before.recovery_points import (
    NOT_KEPT,
    RecoveryPoints,
    nearest_recoverable,
    neighbours,
    period_at,
    periods_of,
)
from threefold.recover.estimate.current_estimate import sizes_of, with_line
from threefold.recover.estimate.estimate import DEFAULT_RATES, Rates, Sizes, about, estimate, rates_sentences
from threefold.recover.folder.destination import Destination, existing_parent
from threefold.recover.plan.log_histories import HistoryChoice, part_for, within_fork
from threefold.recover.plan.replay_plan import ReplayPlan, choose, pinned_snapshot, time_target, with_exact_time
from threefold.recover.plan.targets import Immediate, Latest, Pinned, Target, Time, parse_target
from threefold.recover.point.after_upgrade import programs_for
from threefold.recover.point.history_question import HistoryFacts
from threefold.recover.point.stored_histories import StoredHistories, read_open_fork
from threefold.recover.wal.wal_feed import room_needed
from threefold.storage.traffic.request_counts import Recovered
from threefold.storage.traffic.traffic_recorder import read_record
from threefold.storage.vault.chunk_store import Vault

_DETAILS_TIMEOUT_S: Final = 3.0


@dataclass
class HistoryField:
    """The form's field ``history``. `narrow` sets what it has ``chosen``, and the histories that are ``offered``."""

    typed: str = ""
    chosen: HistoryChoice | None = None
    offered: list[dict[str, Any]] = field(default_factory=list)
    _fork: OpenFork | None = None  # at which the chosen history ends

    @property
    def number(self) -> int | None:
        """Return the number of the chosen history, or None."""
        return self.chosen.number if self.chosen else None

    @property
    def arguments(self) -> list[str]:
        """Return the option of `threefold recover` for the choice."""
        return [f"--history={self.number}"] if self.chosen else []

    @property
    def facts(self) -> dict[str, Any]:
        """Return what templates/previews/recover-first.html shows."""
        return {"histories": self.offered, "history": self.typed}

    def reachable(self, target: Target) -> Target:
        """Return the target, or the end of the chosen history if an open fork ends that earlier. Raises BadInput."""
        return within_fork(self._fork, target) if self._fork else target

    async def narrow(self, parts: Components, all_parts: list[RecoveryPoints], target: Target) -> list[RecoveryPoints]:
        """Return the recovery points of the chosen history, or all of them if the target needs no choice.

        Raises Refused if it needs one, BadInput for an unknown history, and NotFound for one without a snapshot.
        """
        newest, catalogue = all_parts[-1].extent, all_parts[-1].catalogue
        if newest is None:
            return all_parts
        vault = Vault(parts.stores, parts.keyring, parts.clock)
        stored = await StoredHistories.read(vault, newest, await read_open_fork(vault))
        if not stored.boundaries:
            if self.typed:
                raise BadInput("the stores show no undecided histories", hint="go back, and open the preview again")
            return all_parts
        if not (self.typed or stored.needs_choice(target, catalogue.summaries)):
            return all_parts
        question = await stored.question(catalogue.summaries)
        self.offered = [_shown(each) for each in question.histories]
        if self.typed not in {str(each.number) for each in question.histories}:
            raise Refused(question.message, hint="choose one below; a copy of each shows what it contains")
        chosen = self.chosen = question.choice(int(self.typed))
        self._fork = stored.fork if chosen.ends_at_fork else None
        own = {each.extent.part: each for each in all_parts if each.extent and each.extent.part in chosen.parts}
        snapshots = chosen.snapshots(catalogue.summaries)
        lacks_end = chosen.last_part(newest) not in own and isinstance(target, Latest | Immediate)
        if lacks_end or not snapshots:
            raise NotFound(f"history {chosen.number} has no snapshot for this moment", hint="choose another one below")
        return [replace(each, catalogue=replace(catalogue, summaries=tuple(snapshots))) for each in own.values()]


def _shown(history: HistoryFacts) -> dict[str, Any]:
    """Describe a history as JSON, which a job can keep."""
    period = {"first": history.first.isoformat(), "last": history.last.isoformat()}
    return {"number": history.number, "place": history.place, "contents": history.contents, **period}


class NotRecoverable(BadInput):
    def __init__(self, at: datetime, reason: str, nearest: datetime | None, around: Sequence[datetime] = ()) -> None:
        hint = f"the nearest recoverable moment is {iso(nearest)}" if nearest else "`threefold list` shows the cause"
        self.around = list(map(time_target, around))
        if around:
            hint = f"the nearest recoverable moments are {' and '.join(self.around)}"
        super().__init__(f"the moment {iso(at)} cannot be recovered: {reason}", hint=hint)
        self.nearest = nearest


@dataclass(frozen=True, slots=True)
class RecoveryPreview:
    """What a recovery would do and need, for its preview in the console.

    ``files_bytes`` is the present size of the sets, or None if it is unknown. ``may_lack_work`` says that the recovery
    is to the newest state, and work may have gone on unprotected after it.
    """

    plan: ReplayPlan
    files_bytes: int | None
    takes: str
    warnings: list[str]
    may_lack_work: bool = False

    @property
    def bytes_needed(self) -> int:
        return _database_bytes(self.plan) + (self.files_bytes or 0)

    def steps(self, into: Path) -> list[str]:
        snapshot, history = self.plan.snapshot, self.plan.history
        changes = f"changes of history {history.number}" if history else "changes"
        return [
            f"restore the snapshot of {iso(snapshot.stopped)} into `{into}`. {self._disk(into)}",
            f"apply the later {changes}, up to {target_words(self.plan.target)}",
        ]

    def _disk(self, into: Path) -> str:
        files = ", and room for the files" if self.files_bytes is None else ""
        return f"The recovery needs about {size(self.bytes_needed)} there{files}; {size(_free_bytes(into))} are free."

    def check_room(self, into: Path) -> None:
        """Check that the disk of ``into`` has room for the database and the least log that the command needs.

        Raises BadInput.
        """
        try:
            Destination(into, {}).check_room({into: self.plan.snapshot.size + room_needed(self.plan)})
        except BadInput as error:
            raise BadInput(error.message, hint="free disk space, or remove a copy") from None


def read_target(text: str, zone_name: str, now: datetime) -> Target:
    """What `recover --to` takes, and also a time in the viewer's zone or relative to now. Raises BadInput."""
    if clean(text).lower() in {"", "now"}:
        return Latest()
    with suppress(BadInput):
        return parse_target(text)
    return Time(parse_local_moment(text, now, _zone(zone_name)).replace(microsecond=0))


def target_text(target: Target) -> str:
    return iso(target.at) if isinstance(target, Time) else str(target)


def target_words(target: Target) -> str:
    if isinstance(target, Time):
        return iso(target.at)
    return "the last one in the stores" if isinstance(target, Latest) else f"`{target}`"


async def plan_recovery(parts: Components, target: Target, history: HistoryField) -> RecoveryPreview:
    """Plan a recovery to ``target`` for its preview, with its duration and its warnings.

    Raises NotRecoverable, and the errors of the command's first step.
    """
    all_parts, files, (rates, last) = await asyncio.gather(
        points_of_all_parts(parts), reported_files(parts), _measured(parts)
    )
    catalogue, snapshot = all_parts[-1].catalogue, None
    if isinstance(target, Pinned):
        snapshot = pinned_snapshot(catalogue.summaries, catalogue.records, target).id
        own_parts, target = all_parts, Immediate()
    else:
        target = with_exact_time(catalogue.summaries, target)
        own_parts = await history.narrow(parts, all_parts, target)
        target = history.reachable(target)
    points = _points_for(own_parts, target, snapshot)
    assert points.extent is not None  # noqa: S101 - `_points_for` raises otherwise
    plan = replace(choose(points.catalogue.summaries, points.extent, target, snapshot=snapshot), history=history.chosen)
    if why := points.unusable(plan.snapshot):
        raise NotFound(f"the snapshot for this moment is not usable: {why}", hint="`threefold verify` shows the damage")
    newest_major = max(points.catalogue.summaries, key=lambda each: each.part).major
    await asyncio.to_thread(programs_for, plan.snapshot, newest_major, parts.binaries)
    is_latest, damage = isinstance(target, Latest), "the snapshot has damaged pages" * bool(plan.snapshot.damaged_pages)
    warnings = list(filter(None, [points.doubt * is_latest, *points.extent.notes, damage]))
    takes = _takes(sizes_of(plan.snapshot, plan.wal_bytes, files), with_line(rates, plan.snapshot), last)
    files_bytes = None if files.unknown else files.size_bytes
    return RecoveryPreview(plan, files_bytes, takes, warnings, is_latest and bool(points.doubt or points.declared))


def refusal_facts(error: ThreefoldError) -> dict[str, Any]:
    if isinstance(error, NotRecoverable) and error.around:
        return {"neighbours": error.around}
    return {"nearest": iso(error.nearest) if isinstance(error, NotRecoverable) and error.nearest else ""}


def _points_for(all_parts: list[RecoveryPoints], target: Target, snapshot: str | None) -> RecoveryPoints:
    newest = all_parts[-1]
    if isinstance(target, Time):
        periods = periods_of(all_parts)
        period = period_at(periods, target.at)
        if period.reason == NOT_KEPT and len(around := neighbours(periods, target.at)) > 1:
            raise NotRecoverable(target.at, period.reason, None, around)
        if period.points is None:
            raise NotRecoverable(target.at, period.reason, _whole(nearest_recoverable(periods, target.at), target.at))
        return period.points
    if newest.extent is None:
        raise NotFound("the stores have nothing to recover yet", hint="start `threefold protect` or `threefold up`")
    part = part_for(newest.catalogue.summaries, newest.extent, target, snapshot=snapshot)
    return next(each for each in all_parts if each.extent and each.extent.part == part)


def _whole(nearest: datetime | None, wanted: datetime) -> datetime | None:
    """Rounds to a whole second inside the period, because pages show no fractions."""
    if nearest is None or not nearest.microsecond:
        return nearest
    return nearest.replace(microsecond=0) + timedelta(seconds=nearest > wanted)


def _takes(sizes: Sizes, rates: Rates, last: Recovered | None) -> str:
    """Estimate the time of a copy, which needs no protection, and add the time of the last real recovery."""
    sentences = [f"{about(estimate(sizes, rates).total).capitalize()}.", *rates_sentences(rates, sizes)]
    if last:
        at = iso(datetime.fromisoformat(last.at))
        sentences.append(f"For comparison, the recovery of {at} took {duration(last.seconds)}.")
    return " ".join(sentences)


async def _measured(parts: Components) -> tuple[Rates, Recovered | None]:
    """Read the rates of the drills and the last recovery, as far as the stores answer in time."""
    rates, last = DEFAULT_RATES, None
    with suppress(TimeoutError, ThreefoldError):
        async with asyncio.timeout(_DETAILS_TIMEOUT_S):
            rates = (await StoredReports(parts.stores, parts.keyring, parts.clock).history()).rates
            last = last_recovery([await read_record(parts.stores, "recover", parts.keyring)])
    return rates, last


def _database_bytes(plan: ReplayPlan) -> int:
    return plan.snapshot.size + plan.wal_bytes + plan.snapshot.segment_size


def _free_bytes(folder: Path) -> int:
    return shutil.disk_usage(existing_parent(folder)).free


def _zone(name: str) -> tzinfo:
    try:
        return ZoneInfo(name) if name else UTC
    except (KeyError, ValueError, OSError):
        raise BadInput(f"unknown time zone: {name!r}", hint="write the time with its offset, such as +01:00") from None
