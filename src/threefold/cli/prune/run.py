"""`threefold prune`: marks objects that no recovery point needs, and deletes them after the grace period."""

from __future__ import annotations

from dataclasses import asdict
from functools import partial
from typing import Annotated

import typer
from rich.table import Table

from threefold.assembly.bootstrap.components import check_membership, open_parts
from threefold.assembly.bootstrap.upkeep import policy_of, thresholds_of
from threefold.assembly.settings.sections import Settings
from threefold.cli.shared.common import ask_opener, execute
from threefold.cli.shared.options import KeyOptions, opens_the_stores
from threefold.cli.shared.output import Output
from threefold.cli.shared.words import count, facts_table, moment, size, span
from threefold.kernel.wrapped_keys import Opener
from threefold.operations.upkeep.prune import Prune, PruneReport
from threefold.storage.vault.retention import RetentionPolicy

_MAX_SHOWN_KEYS = 20


@opens_the_stores
def prune(
    given: KeyOptions,
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="Show what would be deleted and how much space that frees; change nothing."),
    ] = False,
) -> None:
    """Mark objects that no recovery point needs, and delete those whose grace period has ended.

    Packs that are mostly unused are repacked: the needed chunks are copied to new packs, so that the old ones can be
    deleted. Run it once a day. [retention] in the settings defines which recovery points are kept.

    [bold]Example:[/] threefold prune --dry-run
    """
    execute(_prune(given.settings(), given.output, given.opener(), dry_run=dry_run), given.output)


async def _prune(settings: Settings, output: Output, opener: Opener | None, *, dry_run: bool) -> None:
    policy = policy_of(settings)
    progress = output.progress()
    async with open_parts(settings, opener=opener, ask=ask_opener, verb="prune") as parts:
        try:
            pruning = Prune(
                parts.stores,
                parts.keyring,
                parts.clock,
                progress,
                policy,
                repack=thresholds_of(parts.settings),
                still_members=partial(check_membership, parts),
            )
            report = await pruning.run(dry_run=dry_run)
        finally:
            output.finish(progress)
    output.result(asdict(report), *_human(report, policy))


def _human(report: PruneReport, policy: RetentionPolicy) -> list[Table | str]:
    kept = facts_table("Kept")
    for name, why in sorted(report.kept.items()):
        kept.add_row(name, why)
    kept.add_row("log", f"from {report.wal_from} on" if report.wal_from else "all of it")
    lines: list[Table | str] = [kept, *report.notes]
    would = "would be " if report.dry_run else ""
    if report.dry_run and report.due:
        lines.append(
            f"{count(len(report.due), 'object')} would be deleted now, which frees {size(report.freed_bytes)}:"
        )
        lines += _first_keys(report.due)
    elif report.deleted:
        where = ", ".join(f"{number} on {name}" for name, number in sorted(report.deleted.items()))
        lines.append(f"Deleted: {where}; {size(report.freed_bytes)} freed.")
    lines += _repack_lines(report, policy)
    if report.marked:
        lines.append(
            f"{count(len(report.marked), 'object')} ({size(report.marked_bytes)}) {would}marked: no recovery point "
            f"needs them. A prune deletes them after {span(policy.grace.total_seconds())}, if this is still true then:"
        )
        lines += _first_keys(report.marked)
    if report.waiting:
        lines.append(f"{count(report.waiting, 'object')} marked earlier wait for the end of the grace period.")
    if report.spared:
        lines.append(f"{count(len(report.spared), 'object')} marked earlier are kept: needed again, or already gone.")
    if report.locked:
        until = moment(max(report.locked.values()))
        also = f", and {report.waits_for_locked} more are kept because of them" if report.waits_for_locked else ""
        lines.append(
            f"{count(len(report.locked), 'object')} to be deleted are still under a retention lock{also}. "
            f"The first lock ends at {moment(min(report.locked.values()))}, the last at {until}."
        )
    for name, keys in sorted(report.held.items()):
        lines.append(f"[yellow]{name} did not delete {count(len(keys), 'object')}:[/] {keys[0]} ...")
    if not (report.marked or report.deleted or report.due or report.waiting or report.locked or report.repack.packs):
        lines.append("[green]Nothing to delete: recovery points need everything that is stored.[/]")
    return lines


def _repack_lines(report: PruneReport, policy: RetentionPolicy) -> list[str]:
    """The lines about repacked packs."""
    repack, lines = report.repack, []
    if repack.packs and (report.dry_run or repack.revised):
        would = "would be" if report.dry_run else "were"
        manifests = count(len(repack.snapshots), "manifest")
        lines.append(
            f"{count(len(repack.packs), 'mostly unused pack')} {would} repacked, and {manifests} updated: "
            f"{size(repack.copied_bytes)} copied. This frees {size(repack.won_bytes)} when the old packs are deleted, "
            f"{span(policy.grace.total_seconds())} after they are marked."
        )
        if repack.locked_until is not None:
            lines.append(f"Some of the old packs are under a retention lock until {moment(repack.locked_until)}.")
    if repack.put_off:
        lines.append(f"[yellow]Repacking is postponed:[/] {repack.put_off}.")
    lines += [f"[yellow]Pack {pack} was not repacked:[/] {why}" for pack, why in sorted(repack.left.items())]
    return lines


def _first_keys(keys: list[str]) -> list[str]:
    more = [f"  and {len(keys) - _MAX_SHOWN_KEYS} more"] if len(keys) > _MAX_SHOWN_KEYS else []
    return [*(f"  {key}" for key in keys[:_MAX_SHOWN_KEYS]), *more]
