"""`threefold prune`: marks objects that no recovery point needs, and deletes them after the grace period."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, replace
from datetime import timedelta
from functools import partial

from rich.markup import escape
from rich.table import Table

from threefold.cli.prune.options import PruneOptions
from threefold.cli.shared.terminal_format import facts_table, moment
from threefold.health.checks.store_room import remedy_of_keeping
from threefold.kernel.clock import SystemClock
from threefold.kernel.features import Feature
from threefold.kernel.machine.machine_id import this_boot
from threefold.kernel.output.words import duration, plural, size, together
from threefold.protect.components import check_membership
from threefold.protect.leader.production_choice import naming_successor, require_production
from threefold.settings.opened_stores import store_configs
from threefold.storage.stores.keeping import Keeping
from threefold.storage.stores.keeping_probe import late_freeing
from threefold.storage.stores.reserve import keep_reserves
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.retention import RetentionPolicy
from threefold.upkeep.lost_data.daily_check import check_for_damage, scrub_all
from threefold.upkeep.prune.full_stores import measure_rooms
from threefold.upkeep.prune.prune import Prune, PruneReport
from threefold.upkeep.prune.prune_wiring import thresholds_of
from threefold.upkeep.prune.store_clocks import policy_for_prune
from threefold.upkeep.scrub.spot_check import SpotReport

_MAX_SHOWN_KEYS = 20


async def prune(given: PruneOptions) -> None:
    output = given.output
    policy = await policy_for_prune(given.settings, SystemClock())
    async with naming_successor(given.settings, "prune"), given.open("prune") as parts:
        if not given.dry_run:
            await require_production(parts, "prune")
        vault = Vault(parts.stores, parts.keyring, parts.clock)
        checked = None
        if not given.dry_run and not given.no_grace:
            # The check comes first, so that a damaged snapshot replaces no intact one.
            with output.progress() as progress:
                checked = await check_for_damage(vault, parts.health, progress, output.warn, parts.settings.files)
        held_back = await parts.registry.gate(Feature.OLD_COPIES)
        grace = timedelta(0) if given.no_grace else policy.grace
        if checked and checked.needs_scrub:  # only that scrub shows which snapshots are still intact
            grace = timedelta.max
        rooms = await measure_rooms(parts.stores, may_write=not given.dry_run)
        configs = {each.name: each for each in store_configs(parts.settings) if each.name in parts.stores}
        keeping = await late_freeing(configs.values(), parts.clock)
        with output.progress() as progress:
            pruning = Prune(
                parts.stores,
                parts.keyring,
                parts.clock,
                progress,
                replace(policy, grace=grace),
                repack=thresholds_of(parts.settings),
                still_members=partial(check_membership, parts),
                boot=this_boot(),
                file_sets=[each.name for each in parts.settings.files],
                rooms=replace(rooms, keeping=frozenset(keeping)),
                allows_gaps=not held_back,
                accept=parts.settings.system.accept,
            )
            report = await pruning.run(dry_run=given.dry_run)
        if not given.dry_run:
            await keep_reserves(parts.stores)
        if rooms.full() and report.deleted:
            rooms = await measure_rooms(parts.stores, may_write=True)
        report.full = rooms.full()
        if checked and checked.needs_scrub:
            with output.progress() as progress:
                await scrub_all(vault, parts.health, progress, output.warn, parts.settings.files)
    report.frees_after_s = {name: _frees_after_s(each) for name, each in keeping.items()}
    if held_back and (policy.yearly or not policy.log_between_copies):
        report.notes.append(f"the log between old copies is kept: {held_back}; see `threefold upgrade check`")
    remedies = {name: remedy_of_keeping(configs[name], keeping[name]) for name in report.full if name in keeping}
    facts = {**asdict(report), "spot_check": _check_facts(checked) if checked else None}
    output.result(facts, *_human(report, policy), *_check_lines(checked), *_full_lines(report, remedies))


def _frees_after_s(keeping: Keeping) -> float | None:
    """Return a store's period, unless it is unknown or a person has stopped the expiry."""
    return keeping.period.total_seconds() if keeping.period is not None and keeping.expires else None


def _check_facts(checked: SpotReport) -> dict[str, object]:
    """Return the result of the spot check for --json."""
    return {**asdict(checked), "suspects": sorted(seen.key for seen in checked.suspects)}


def _check_lines(checked: SpotReport | None) -> list[str]:
    """Return the line about the spot check, if there was one."""
    if checked is None:
        return []
    without = f" without {' and '.join(sorted(checked.away))}" if checked.away else ""
    result = f"{len(checked.suspects)} looked damaged" if checked.suspects else "no sign of damage"
    return [f"Spot check of {plural(checked.objects, 'object')}{without}: {result}."]


def _human(report: PruneReport, policy: RetentionPolicy) -> list[Table | str]:
    lines: list[Table | str] = [_kept(report), *report.notes]
    would = "would be " if report.dry_run else ""
    if report.dry_run and report.due:
        frees = "in all" if report.frees_after_s else "which frees"
        lines.append(f"{plural(len(report.due), 'object')} would be deleted now, {frees} {size(report.freed_bytes)}:")
        lines += _first_keys(report.due)
    elif report.deleted:
        where = ", ".join(f"{number} on {name}" for name, number in sorted(report.deleted.items()))
        lines.append(f"Deleted: {where}; {size(report.freed_bytes)} {'in all' if report.frees_after_s else 'freed'}.")
    lines += [*_repack_lines(report, policy), *_keeping_lines(report), *_file_lines(report)]
    if report.marked:
        lines.append(
            f"{plural(len(report.marked), 'object')} ({size(report.marked_bytes)}) {would}marked: no recovery point "
            f"needs them. A prune deletes them after {duration(policy.grace.total_seconds())}, "
            "if this is still true then:"
        )
        lines += _first_keys(report.marked)
    if report.waiting:
        lines.append(f"{plural(report.waiting, 'object')} marked earlier wait for the end of the grace period.")
    if report.spared:
        lines.append(f"{plural(len(report.spared), 'object')} marked earlier are kept: needed again, or already gone.")
    if report.locked:
        until = moment(max(report.locked.values()))
        also = f", and {report.waits_for_locked} more are kept because of them" if report.waits_for_locked else ""
        lines.append(
            f"{plural(len(report.locked), 'object')} to be deleted are still under a retention lock{also}. "
            f"The first lock ends at {moment(min(report.locked.values()))}, the last at {until}."
        )
    for name, keys in sorted(report.held.items()):
        lines.append(f"[yellow]{name} did not delete {plural(len(keys), 'object')}:[/] {keys[0]} ...")
    expires = report.repack.packs or any(each.expired for each in report.files.values())
    if not (report.marked or report.deleted or report.due or report.waiting or report.locked or expires):
        lines.append("[green]Nothing to delete: recovery points need everything that is stored.[/]")
    return lines


def _kept(report: PruneReport) -> Table:
    kept = facts_table("Kept")
    for name, why in sorted(report.kept.items()):
        kept.add_row(name, f"{why}; a single moment" if name in report.single_moments else why)
    kept.add_row("log", f"from {report.wal_from} on" if report.wal_from else "all of it")
    if report.single_moments:
        kept.add_row("", "and what makes each single moment consistent")
    for name, pruned in report.files.items():
        kept.add_row(f"files {name}", pruned.kept)
    return kept


def _repack_lines(report: PruneReport, policy: RetentionPolicy) -> list[str]:
    """The lines about repacked packs."""
    repack, lines = report.repack, []
    if repack.packs and (report.dry_run or repack.revised):
        would = "would be" if report.dry_run else "were"
        manifests = plural(len(repack.snapshots), "manifest")
        lines.append(
            f"{plural(len(repack.packs), 'mostly unused pack')} {would} repacked, and {manifests} updated: "
            f"{size(repack.copied_bytes)} copied. This frees {size(repack.won_bytes)} when the old packs are deleted, "
            f"{duration(policy.grace.total_seconds())} after they are marked."
        )
        if repack.locked_until is not None:
            lines.append(f"Some of the old packs are under a retention lock until {moment(repack.locked_until)}.")
    if repack.put_off:
        lines.append(f"[yellow]Repacking is postponed:[/] {repack.put_off}.")
    lines += [f"[yellow]Pack {pack} was not repacked:[/] {why}" for pack, why in sorted(repack.left.items())]
    return lines


def _keeping_lines(report: PruneReport) -> list[str]:
    """Return the line that says where the deleted objects still take room, if this run is about deleting any."""
    if not (report.frees_after_s and (report.due or report.deleted or report.repack.packs)):
        return []
    stores = [f"{name} for {duration(after)}" if after else name for name, after in report.frees_after_s.items()]
    return [f"Deleted objects still take room on {together(stores)}."]


def _file_lines(report: PruneReport) -> list[str]:
    lines = []
    for name, pruned in report.files.items():
        if pruned.put_off:
            lines.append(f"[yellow]Old versions of the files of {name} are kept:[/] {escape(pruned.put_off)}.")
        elif pruned.expired or pruned.moved_bytes:
            expire, move = ("would expire", "would be moved") if report.dry_run else ("expired", "moved")
            lines.append(
                f"Files {name}: {plural(pruned.expired, 'old version')} {expire}, "
                f"{size(pruned.moved_bytes)} {move} into new packs."
            )
    return lines


def _full_lines(report: PruneReport, remedies: Mapping[str, str]) -> list[str]:
    """Return the lines that name the full stores, and the next step towards room on them.

    ``remedies`` has the step for each of them that keeps deleted objects.
    """
    if not report.full:
        return []
    lines = [f"[yellow]No room is left on {', '.join(report.full)}.[/]"]
    lines += [escape(f"{name}: {remedy}") for name, remedy in remedies.items()]
    if len(remedies) == len(report.full):
        return lines

    if report.dry_run and (report.marked or report.due):
        step = "To free room, run `threefold prune`, and then `threefold prune --no-grace`."
    elif report.marked or report.waiting:
        step = "To delete the marked objects now: threefold prune --no-grace"
    elif report.locked:
        step = "Locked objects cannot be deleted early: enlarge the disk or the quota."
    elif report.deleted:
        step = "A store may need a moment to free the room. If it stays full, enlarge it, or shorten [retention]."
    else:
        step = "Enlarge the disk or the quota, or shorten [retention] and prune again."
    return [*lines, escape(step)]


def _first_keys(keys: list[str]) -> list[str]:
    more = [f"  and {len(keys) - _MAX_SHOWN_KEYS} more"] if len(keys) > _MAX_SHOWN_KEYS else []
    return [*(f"  {key}" for key in keys[:_MAX_SHOWN_KEYS]), *more]
