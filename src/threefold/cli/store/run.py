"""`threefold store`: scrub, repair, lock and replace stores, and show their status."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from datetime import datetime
from typing import Final

from rich.markup import escape
from rich.table import Table

from threefold.cli.shared.terminal_format import moment, table
from threefold.cli.store.options import LockOptions, RepairOptions, ScrubOptions, StoreStatusOptions
from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.majority import QUORUM
from threefold.kernel.network.rate_limit import rate_of
from threefold.kernel.output.words import plural, size
from threefold.protect.components import Components
from threefold.protect.guard.guard_wiring import refuse_on_copy
from threefold.protect.leader.idle_leader import awake_leader
from threefold.protect.reports.leader_beacon import LEADER_SILENT_S, LeaderStatus
from threefold.settings.no_credentials import UNKNOWN_BUCKET
from threefold.settings.opened_stores import named_stores
from threefold.settings.sections.sections import Settings
from threefold.settings.store_markers import declare_empty
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.object_keys import FORMAT
from threefold.storage.quorum.store_status import NEW_LOG_PAGE, StoreStatuses, read_store_statuses
from threefold.storage.stores.store import Unknown, reported_room
from threefold.storage.vault.chunk_store import Vault
from threefold.upkeep.lost_data.daily_check import of_scrub
from threefold.upkeep.lost_data.loss_review import record_failed_run, review
from threefold.upkeep.prune.merged_listing import StoreListing
from threefold.upkeep.prune.prune_wiring import renewal_of
from threefold.upkeep.prune.renew import RenewalResult
from threefold.upkeep.scrub.inventory import Inventory, StoreStatus, add_refusal, take_inventory
from threefold.upkeep.scrub.score import FORMULA
from threefold.upkeep.scrub.scrub import Scrub, ScrubReport
from threefold.upkeep.scrub.scrub_words import last_scrub, loss, verdict

_MAX_SHOWN: Final = 40


async def scrub(given: ScrubOptions) -> None:
    await _scrub(given, None, fresh=given.fresh)


async def repair(given: RepairOptions) -> None:
    if given.declare_empty:
        await _declare_empty(given)
    else:
        await _scrub(given, given.store, fresh=True)


async def _declare_empty(given: RepairOptions) -> None:
    """Leave the copying to the leader, which begins by itself: a second process would send everything twice."""
    name = given.store
    if given.rate:
        raise BadInput("--rate and --declare-empty cannot be combined", hint="omit --rate: this copies nothing itself")
    refuse_on_copy(given.settings, "store repair --declare-empty")
    is_declared = await declare_empty(given.settings, name)
    lines = [f"{name} has its marker already. Nothing was changed."]
    if is_declared:
        lines = [
            f"{name} is declared empty. While Threefold runs, it fills {name}, and then lets it vote.",
            "To follow that: threefold status",
        ]
    given.output.result({"store": name, "declared_empty": is_declared}, *lines)


async def _scrub(given: ScrubOptions | RepairOptions, only: str | None, *, fresh: bool) -> None:
    rate = rate_of(given.rate)
    async with given.open("store") as parts:
        vault = Vault(parts.stores, parts.keyring, parts.clock)
        with given.output.progress() as progress:
            work = Scrub(parts.stores, parts.keyring, parts.clock, parts.health, progress, bytes_per_second=rate)
            try:
                report = await (work.run_pass(fresh=fresh) if only is None else work.repair(only))
            except Unavailable as error:
                if only is None:
                    await record_failed_run(vault, "scrub", error)
                raise
        await review(vault, given.output.warn, of_scrub(report, only), parts.settings.files)
        failure = await _not_repaired(parts, only) if only and only in report.away else None
    facts = {**asdict(report), "unmended": len(report.unmended), "verdict": verdict(report, only)}
    given.output.result(facts, *_human(report, only))
    if report.lost:
        raise loss(report)
    if failure:
        raise failure


async def _not_repaired(parts: Components, name: str) -> Unavailable:
    """Build the error for the repair of a store that could not be read. Only the store's answer has the remedy."""
    answer = await parts.all_stores[name].read(FORMAT)
    hint = answer.hint if isinstance(answer, Unknown) else ""
    return Unavailable(f"{name} is not repaired", hint=hint or "repeat the command when it answers")


async def lock(given: LockOptions) -> None:
    output = given.output
    if not given.settings.locked_stores:
        raise BadInput("no retention locks are configured", hint='set [locks] period = "30d" in threefold.toml')
    async with given.open("store") as parts:
        with output.progress() as progress:
            renewal = renewal_of(parts, progress, once=True)
            done = await renewal.run_pass() if renewal else RenewalResult(parts.clock.now())
    rows = table("store", "locked", "extended now", "not locked", "")
    for name in given.settings.locked_stores:
        failed = done.failed.get(name, [])
        numbers = (done.locked.get(name, 0), done.longer.get(name, 0), len(failed))
        rows.add_row(name, *map(str, numbers), f"[red]{done.why[name]}[/]" if name in done.why else "")
    output.result(asdict(done), *done.notes, rows, f"The extended locks end at {moment(done.until)}.")
    if done.failed:
        name, keys = next(iter(done.failed.items()))
        raise Unavailable(
            f"{name} did not lock {plural(len(keys), 'object')}, the first is {keys[0]}: {done.why[name]}",
            hint="run `threefold check`: it tests a lock and reports the cause",
        )


async def status(given: StoreStatusOptions) -> None:
    async with given.open("look") as parts:
        inventory = await take_inventory(parts.all_stores, parts.keyring, parts.clock, parts.health)
        leader = await _running_leader(parts)
        for each in inventory.stores:
            add_refusal(each, reported_room(parts.all_stores[each.name]), leader)
        roles = _roles(parts)
        statuses = await Driver(parts.stores, parts.clock).run(read_store_statuses(tuple(parts.stores)))
    scrub = inventory.scrub
    facts = {
        "stores": [{**asdict(each), "role": roles[each.name]} for each in inventory.stores],
        "scrub": {"run": scrub.run, "started": scrub.started, "at": scrub.at, "finished": scrub.finished},
        "score_formula": FORMULA,
        "without_log": list(statuses.uninitialised),
    }
    given.output.report(facts, *_status_tables(inventory, roles, given.settings), *_without_log(statuses))


async def _running_leader(parts: Components) -> LeaderStatus | None:
    """Return the leader's report if it is current. An idle leader tries the stores again when it wakes up."""
    leader = await awake_leader(parts, by_stores=False)
    if leader is None or leader.state == "stopped":
        return None
    age_s = (parts.clock.now() - datetime.fromisoformat(leader.at)).total_seconds()
    return leader if age_s <= leader.idle_s + LEADER_SILENT_S else None


def _without_log(statuses: StoreStatuses) -> list[str]:
    """The table does not show this: it counts as missing only what a scrub has found."""
    if not statuses.members:
        return []
    lines = [f"[red]{name} answers, but lacks the log, and does not vote.[/]" for name in statuses.uninitialised]
    if lines and len(statuses.members) + len(statuses.silent) < QUORUM:
        lines += ["One store cannot fill the others. To be protected again, see", f"  {NEW_LOG_PAGE}"]
    return lines


def _human(report: ScrubReport, only: str | None) -> list[Table | str]:
    rows = table("store", "verified", "", "missing", "damaged", "unread", "repaired", "")
    for name, objects in report.objects.items():
        counts = report.counts.get(name, {})
        rows.add_row(
            name,
            plural(objects, "object"),
            size(report.bytes[name]),
            *(str(counts.get(what, 0)) for what in ("missing", "damaged", "unknown", "mended")),
            "[red]no answer[/]" if name in report.away else "",
        )
    not_repaired = report.unmended
    colour = "yellow" if not_repaired or report.away else "green"
    lines: list[Table | str] = [*report.notes, rows, f"[{colour}]{verdict(report, only)}[/]"]
    lines += [escape(f"  {name} does not answer: {why}") for name, why in report.away.items()]
    lines += [f"  {each.store} {each.key}: {each.what}; {each.why}" for each in not_repaired[:_MAX_SHOWN]]
    if len(not_repaired) > _MAX_SHOWN:
        lines.append(f"  and {len(not_repaired) - _MAX_SHOWN} more; --json lists all")
    return lines


def _roles(parts: Components) -> dict[str, str]:
    """The role of each store: member, or during a replacement learner (it is filled), joint, leaving or left."""
    membership, named = parts.membership, named_stores(parts.settings)
    roles = dict.fromkeys(parts.all_stores, "member")
    for name in parts.all_stores.keys() - parts.stores.keys():
        roles[name] = "joint" if membership.is_joint else "learner"
        if name == named.leaving or (membership.is_joint and name == membership.leaving):
            roles[name] = "leaving" if membership.is_joint else "left"
    return roles


def _status_tables(inventory: Inventory, roles: Mapping[str, str], settings: Settings) -> list[Table | str]:
    has_files = any(each.holds.get("files", StoreListing()).objects for each in inventory.stores)
    purposes = ("log", "wal", "packs", "manifests", *(["files"] if has_files else []))
    rows = table(
        "store",
        "role",
        "objects",
        *purposes,
        "missing",
        "damaged",
        "answered",
        "p50",
        "p99",
        "score",
        spare=(*purposes, "p50"),
    )
    for each in inventory.stores:
        holds = [each.holds.get(purpose, StoreListing()) for purpose in purposes]
        score = each.score
        answered = f"{100 * score.answered:.2f} %" if score else ""
        is_scrubbed = each.found or inventory.scrub.objects.get(each.name)
        rows.add_row(
            each.name,
            roles[each.name],
            "[red]?[/]" if each.trouble else str(each.total.objects),
            *("?" if each.trouble else size(held.bytes) for held in holds),
            *(str(each.found.get(what, 0)) if is_scrubbed else "?" for what in ("missing", "damaged")),
            "[red]no writes[/]" if each.refusal else answered,
            f"{each.today.p50_ms:.1f} ms",
            f"{each.today.p99_ms:.1f} ms",
            f"{score.score:.0f}" if score else "",
        )
    addresses = {store.name: store.address for store in settings.store if not store.url.startswith(UNKNOWN_BUCKET)}
    troubles = [line for each in inventory.stores for line in _trouble(each, addresses.get(each.name))]
    score_note = "The score rates answers, speed and damage over 30 days; 100 is the best."
    return [rows, *troubles, last_scrub(inventory.scrub), score_note]


def _trouble(store: StoreStatus, address: str | None) -> list[str]:
    """Say why a store could not be listed or takes no writes, where it is, and what to do."""
    reason = store.trouble or store.refusal
    if not reason:
        return []
    if not reason.startswith(store.name):
        reason = f"{store.name}: {reason}"
    effect = "its counts are unknown" if store.trouble else "it takes no writes"
    cause = f" ({store.cause})" if store.cause else ""
    hint = store.hint or "`threefold check` tests the store, and says what to repair"
    return [
        f"[red]{escape(reason + cause)}[/], so {effect}.",
        escape(f"  address: {address or 'unknown'}"),
        escape(f"  hint: {hint}"),
    ]
