"""`threefold list`: shows the snapshots, and which moments can be recovered."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from datetime import datetime

from rich.markup import escape
from rich.table import Table

from threefold.cli.list.options import ListOptions
from threefold.cli.shared.terminal_format import moment, table
from threefold.kernel.errors import NotFound, Unavailable
from threefold.kernel.output.words import sentence, size
from threefold.protect.components import Components
from threefold.protect.reports.lost_data import DATABASE, FILES, Integrity
from threefold.recover.before.first_questions import recovery_points_of
from threefold.recover.before.recovery_points import RecoveryPoints, points_json
from threefold.recover.plan.replay_plan import segment_begin, time_target
from threefold.recover.point.after_upgrade import last_state_command
from threefold.storage.files.set_stores import stored_sets
from threefold.storage.quorum.history import EarlierPart
from threefold.storage.quorum.recovery_reader import Extent
from threefold.storage.vault import manifest
from threefold.storage.vault.chunk_store import SnapshotCatalogue
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.revisions import original
from threefold.upkeep.lost_data.integrity_findings import describe_gone


async def list_points(given: ListOptions) -> None:
    async with given.open("list") as parts:
        points, names = await asyncio.gather(recovery_points_of(parts, given.output.note), _file_sets(parts))
        if points.extent is None and not points.catalogue.summaries:  # in the block, which names other systems
            hint = "start `threefold protect` or `threefold up`"
            raise NotFound("the stores have no log and no snapshot yet", hint=hint)
    may_lack = [*points.declared, *filter(None, [points.doubt])]
    since = points.usable[0].stopped if points.usable else None
    gone = _gone(points.integrity)
    given.output.result(
        points_json(points)
        | {"since": since, "until": points.until, "file_sets": names, "may_lack": may_lack, "gone": gone},
        _table(points.catalogue),
        _describe(points),
        *_single_lines(points),
        *_pin_lines(points),
        *(f"[yellow]{escape(sentence(str(each['text'])))}[/]" for each in gone),
        *(f"[yellow]{escape(sentence(each))}[/]" for each in may_lack),
        *([f"A recovery includes the files of {', '.join(names)}:\n  threefold files list"] if names else []),
    )


def _gone(record: Integrity) -> list[dict[str, str | None]]:
    """List the periods that lack data. An open end is None, and so are both ends for what the newest state lacks."""
    found: list[dict[str, str | None]] = []
    for subject, damage in sorted(record.subjects.items()):
        found += [
            {"of": subject, "since": each.since or None, "until": each.until or None, "text": describe_gone(each)}
            for each in damage.gone
        ]
        if damage.current and subject.startswith((DATABASE, FILES)):
            found.append({"of": subject, "since": None, "until": None, "text": damage.current})
    return found


async def _file_sets(parts: Components) -> list[str] | None:
    """Return the names of the sets of files in the stores, or None if too few stores answer."""
    try:
        return await stored_sets(parts.stores)
    except Unavailable:
        return None


def _table(catalogue: SnapshotCatalogue) -> Table:
    rows = table(
        "snapshot", "taken", "from", "size", "PostgreSQL", "on", title="Snapshots", spare=("from", "PostgreSQL")
    )
    for summary in catalogue.summaries:
        rows.add_row(
            original(summary.id),
            moment(summary.stopped),
            f"{summary.start} (timeline {summary.timeline})",
            size(summary.size),
            str(summary.major),
            " ".join(sorted(catalogue.found_on[summary.id])),
        )
    return rows


def _describe(points: RecoveryPoints) -> str:
    """Describe the range of the log, and which moments can be recovered."""
    extent, catalogue, until = points.extent, points.catalogue, points.until
    if extent is None:
        return "The stores have no log yet, so nothing can be recovered."
    gap = "without a gap" if points.lost is None else f"with a gap at {points.lost}"
    start = catalogue.records.gap_ends.get(extent.part, extent.start)
    lines = [f"The log goes from {start} to {extent.end} on timeline {extent.timeline}, {gap}."]
    reasons = {original(each.id): points.unusable(each) for each in catalogue.summaries}
    lines += [f"Snapshot {name} is not usable: {why}." for name, why in reasons.items() if why]
    lines += [
        f"[yellow]Snapshot {original(each.id)} has damaged pages:[/] {escape(manifest.damage_text(each.damaged_pages))}"
        for each in catalogue.summaries
        if each.damaged_pages
    ]
    if usable := points.usable:
        last = moment(until) if until else "the last save"
        lines.append(f"Any moment from {moment(usable[0].stopped)} ({usable[0].stop}) to {last} can be recovered:")
        # A recovery chooses the newest snapshot before its target, also one that has lost data.
        lost = points.integrity.of(DATABASE).snapshots
        later = catalogue.summaries[catalogue.summaries.index(usable[0]) :]
        is_choice_needed = any(original(each.id) in lost for each in later)
        lines.append("  threefold recover --to TIME" + (" --snapshot USABLE_SNAPSHOT" if is_choice_needed else ""))
    else:
        lines[-1] += " There is no snapshot to start from yet: take one with `threefold snapshot`."
    intact = [each for each in catalogue.summaries if not (each.is_single or points.unusable(each))]
    return "\n".join([*lines, *_earlier_lines(extent, intact)])


def _single_lines(points: RecoveryPoints) -> list[str]:
    """List the old copies that can be recovered only as they are."""
    singles = [each for each in points.catalogue.summaries if each.is_single and not points.unusable(each)]
    if not singles:
        return []
    return [
        "Older copies are kept without the log between them, as single moments:",
        *(f"  threefold recover --to {time_target(each.stopped)} --into DIR --isolated" for each in singles),
    ]


def _pin_lines(points: RecoveryPoints) -> list[str]:
    """List the pins, each with the time of its snapshot or with what is wrong."""
    catalogue = points.catalogue
    stored = {original(each.id): each for each in catalogue.summaries}
    lines = []
    for name, snapshot in dict.fromkeys((each.name, each.snapshot) for each in catalogue.records.pins):
        if snapshot not in stored:
            state = "[red]no answering store has it[/]"
        elif points.unusable(stored[snapshot]):
            state = "[red]not usable[/]"
        else:
            state = moment(stored[snapshot].stopped)
        lines.append(f"  {name}: {snapshot}, {state}")
    if lines:
        lines.insert(0, "Pinned, for `threefold recover --to pin:NAME --into DIR`:")
    if not catalogue.records.is_complete:
        lines.append("[yellow]Too few stores answer to know all pins and single moments.[/]")
    return lines


def _earlier_lines(extent: Extent, summaries: Sequence[Summary]) -> list[str]:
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
                f"its last save can be recovered in the same way{programs}. Its last state:\n"
                f"  {last_state_command(snapshots[-1], part.end)}"
            )
    return lines


def _within(snapshot: Summary, part: EarlierPart) -> bool:
    return part.start <= segment_begin(snapshot) and snapshot.stop <= part.end
