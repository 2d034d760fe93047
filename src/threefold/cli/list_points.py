"""`threefold list`: shows the snapshots, and which moments can be recovered."""

from __future__ import annotations

import asyncio
from typing import Any

from rich.table import Table

from threefold.bootstrap.components import Components, open_parts
from threefold.cli.common import ask_opener, execute
from threefold.cli.log_parts import earlier_facts, earlier_lines
from threefold.cli.options import KeyOptions, opens_the_stores
from threefold.cli.output import Output
from threefold.cli.words import moment, size, table
from threefold.kernel.errors import NotFound
from threefold.kernel.wrapped_keys import Opener
from threefold.quorum.recovery_reader import Extent, read_extent
from threefold.settings.sections import Settings
from threefold.vault.chunk_store import Catalogue, Vault
from threefold.vault.revisions import original


@opens_the_stores
def list_points(given: KeyOptions) -> None:
    """List the recovery points: the snapshots, and the range of the log after them.

    Reads only the stores, so it works when the primary is lost.

    [bold]Example:[/] threefold list --json | jq .log.end
    """
    execute(_list(given.settings(), given.opener(), given.output), given.output)


async def _list(settings: Settings, opener: Opener | None, output: Output) -> None:
    async with open_parts(settings, opener=opener, ask=ask_opener, verb="list") as parts:
        extent, catalogue = await recovery_points(parts, output)
    if extent is None and not catalogue.summaries:
        raise NotFound("the stores have no log and no snapshot yet", hint="start `threefold protect` or `threefold up`")
    output.result(facts(extent, catalogue), snapshots_table(catalogue), describe(extent, catalogue))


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


def describe(extent: Extent | None, catalogue: Catalogue) -> str:
    """Describe the range of the log, and which moments can be recovered."""
    if extent is None:
        return "The stores have no log yet, so nothing can be recovered."
    log_range = f"The log goes from {extent.start} to {extent.end} on timeline {extent.timeline}, without a gap."
    summaries = [summary for summary in catalogue.summaries if summary.part == extent.part]
    earlier = "".join(f"\n{line}" for line in earlier_lines(extent, catalogue.summaries))
    if not summaries:
        return f"{log_range} There is no snapshot to start from yet: take one with `threefold snapshot`.{earlier}"
    first_snapshot = summaries[0]
    earliest = f"{moment(first_snapshot.stopped)} ({first_snapshot.stop})"
    return f"{log_range}\nAny moment from {earliest} on can be recovered:\n  threefold recover --to TIME{earlier}"
