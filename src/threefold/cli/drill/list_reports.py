"""`threefold drill list`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

from rich.console import RenderableType

from threefold.cli.drill.options import DrillListOptions
from threefold.cli.shared.terminal_format import table
from threefold.features.drill.reports import report_words
from threefold.features.drill.reports.archive import KnownReports, ReportArchive
from threefold.features.drill.reports.drill_schedule import DrillHistory, Due, day_of
from threefold.features.drill.reports_wiring import archive_of
from threefold.kernel.errors import Unavailable
from threefold.kernel.output.words import plural

_COLOURS = {"passed": "green", "failed": "red"}


async def list_reports(given: DrillListOptions) -> None:
    archive, inventory, due = await _read(given)
    for warning in inventory.all_warnings:
        given.output.warn(warning)
    reports = [
        {
            "number": each.number,
            **asdict(each),
            "folder": archive.folder / each.name if each.name in inventory.local else None,
            "stored": inventory.is_stored(each.name),
        }
        for each in inventory.ordered
    ]
    facts = {"folder": archive.folder, "reports": reports, "complete": not inventory.trouble}
    facts |= {"next_due": day_of(due.next_due), "due": due.run}
    facts |= {"fetched": inventory.fetched, "uploaded": inventory.uploaded}
    given.output.result(facts, *_lines(archive.folder, inventory, due))


async def _read(given: DrillListOptions) -> tuple[ReportArchive, KnownReports, Due]:
    async with given.open("look") as parts:
        archive = archive_of(parts)
        inventory = await archive.inventory()
        if given.fetch or given.into is not None:
            await archive.upload(inventory)
            if given.into is not None:
                archive, uploaded = archive_of(parts, given.into), inventory.uploaded
                inventory = inventory if inventory.trouble else await archive.inventory()
                inventory.uploaded = uploaded
            await archive.fetch(inventory)
            if inventory.trouble:
                raise Unavailable(f"cannot fetch the reports: {inventory.trouble}", hint="run `threefold store status`")
        return archive, inventory, archive.schedule.due(DrillHistory.of(inventory.ordered), parts.clock.now())


def _lines(folder: Path, inventory: KnownReports, due: Due) -> Iterator[RenderableType]:
    summaries = inventory.ordered
    if not summaries:
        yield "No report of a drill was found." if inventory.trouble or inventory.warnings else "No drill has run yet."
        yield "  Run one now:        threefold drill run"
        yield "  Run them regularly: threefold drill schedule"
        return
    yield _table(inventory)
    history = DrillHistory.of(summaries)
    if history.failed:
        yield f"[red]Drill {history.failed.number} failed[/] at {history.failed.failure}"
    else:
        yield from filter(None, [report_words.newest_trend(summaries)])
    yield due.text
    yield f"Newest: {summaries[-1].sha256} (#{summaries[-1].number})"
    yield f"Folder: {folder}"
    if inventory.fetched or inventory.uploaded:
        yield f"Fetched {plural(len(inventory.fetched), 'report')}, and stored {len(inventory.uploaded)}."
    elif any(each.name not in inventory.local or inventory.is_stored(each.name) is False for each in summaries):
        yield "To have all reports here and in the stores: threefold drill list --fetch"


def _table(inventory: KnownReports) -> RenderableType:
    shown = table("#", "date", "plan", "outcome", "recovery", "lost", "deviations", "kept", spare=("plan",))
    for each in inventory.ordered:
        shown.add_row(
            str(each.number),
            day_of(each.began),
            each.plan,
            f"[{_COLOURS.get(each.outcome, 'yellow')}]{each.outcome}[/]",
            *(
                "-" if value is None else report_words.seconds(value)
                for value in (each.recovery_seconds, each.lost_seconds)
            ),
            str(each.deviations),
            "+".join(inventory.places(each.name)) or "-",
        )
    return shown
