"""`threefold list`: shows the snapshots, and which moments can be recovered."""

from __future__ import annotations

import asyncio
from dataclasses import asdict
from datetime import datetime
from typing import Any

from rich.markup import escape
from rich.table import Table

from threefold.assembly.bootstrap.components import Components
from threefold.assembly.bootstrap.recovery import protected_server
from threefold.cli.list.log_parts import earlier_facts, earlier_lines
from threefold.cli.list.options import ListOptions
from threefold.cli.shared.output import Output
from threefold.cli.shared.words import moment, table
from threefold.engine.recover.log import opened_log
from threefold.engine.recover.log_end import last_moment
from threefold.engine.recover.replay_plan import choose, usable_snapshots, why_unusable
from threefold.engine.recover.targets import Latest
from threefold.kernel.errors import NotFound
from threefold.kernel.words import size
from threefold.storage.quorum.recovery_reader import Extent, read_extent
from threefold.storage.vault import page_damage
from threefold.storage.vault.chunk_store import Catalogue, Vault
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.revisions import original


async def list_points(given: ListOptions) -> None:
    output = given.output
    async with given.open("list") as parts:
        now, report = parts.clock.now(), await protected_server(parts).last_report()
        extent, catalogue = await recovery_points(parts, output)
        until = None
        if extent and usable_snapshots(catalogue.summaries, extent):
            log = opened_log(parts.stores, parts.keyring, parts.clock, output.note, extent)
            plan = choose(catalogue.summaries, extent, Latest())
            until = await last_moment(plan, log, catalogue.summaries, report, now)
    if extent is None and not catalogue.summaries:
        raise NotFound("the stores have no log and no snapshot yet", hint="start `threefold protect` or `threefold up`")
    result = facts(extent, catalogue) | {"until": until}
    output.result(result, snapshots_table(catalogue), describe(extent, catalogue, until))


async def recovery_points(parts: Components, output: Output) -> tuple[Extent | None, Catalogue]:
    """Read the log's extent (None without a log) and the snapshots. Raises Damaged for an unreadable log."""

    async def log() -> Extent | None:
        try:
            return await read_extent(parts.stores, parts.keyring, parts.clock, output.note)
        except NotFound:
            return None

    vault = Vault(parts.stores, parts.keyring, parts.clock, note=output.note)
    extent, catalogue = await asyncio.gather(log(), vault.catalogue())
    for note in catalogue.notes:
        output.note(note)
    return extent, catalogue


def facts(extent: Extent | None, catalogue: Catalogue) -> dict[str, Any]:
    return {
        "snapshots": [
            {
                "id": original(summary.id),
                "taken": summary.stopped,
                "start": summary.start,
                "stop": summary.stop,
                "timeline": summary.timeline,
                "bytes": summary.size,
                "postgresql": summary.major,
                "on": sorted(catalogue.found_on[summary.id]),
                "part": summary.part,
                "damaged_pages": list(map(asdict, summary.damaged_pages)),
                "unusable": _unusable(summary, extent),
            }
            for summary in catalogue.summaries
        ],
        "damaged": list(catalogue.damaged),
        "log": extent
        and {
            "start": extent.start,
            "end": extent.end,
            "timeline": extent.timeline,
            "epoch": extent.epoch,
            "part": extent.part,
        },
        "earlier_parts": earlier_facts(extent) if extent else [],
    }


def snapshots_table(catalogue: Catalogue) -> Table:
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


def _unusable(summary: Summary, extent: Extent | None) -> str:
    """Why a snapshot of the newest part of the log is no recovery point."""
    return why_unusable(summary, extent) if extent and summary.part == extent.part else ""


def describe(extent: Extent | None, catalogue: Catalogue, until: datetime | None = None) -> str:
    """Describe the range of the log, and which moments can be recovered. ``until``: the last one, if it is known."""
    if extent is None:
        return "The stores have no log yet, so nothing can be recovered."
    lines = [f"The log goes from {extent.start} to {extent.end} on timeline {extent.timeline}, without a gap."]
    reasons = {original(each.id): _unusable(each, extent) for each in catalogue.summaries}
    lines += [f"Snapshot {name} is not usable: {why}." for name, why in reasons.items() if why]
    lines += [
        f"[yellow]Snapshot {original(each.id)} has damaged pages:[/] {escape(page_damage.describe(each.damaged_pages))}"
        for each in catalogue.summaries
        if each.damaged_pages
    ]
    if usable := usable_snapshots(catalogue.summaries, extent):
        last = moment(until) if until else "the last commit"
        lines.append(f"Any moment from {moment(usable[0].stopped)} ({usable[0].stop}) to {last} can be recovered:")
        lines.append("  threefold recover --to TIME")
    else:
        lines[-1] += " There is no snapshot to start from yet: take one with `threefold snapshot`."
    return "\n".join([*lines, *earlier_lines(extent, catalogue.summaries)])
