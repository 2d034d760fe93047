"""`threefold store`: scrub, repair, lock and replace stores, and show their status."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import asdict
from typing import Annotated, Any, Final

import typer
from rich.table import Table

from threefold.assembly.bootstrap.components import Components, named_stores, open_parts
from threefold.assembly.bootstrap.upkeep import renewal_of
from threefold.assembly.settings.sections import Settings
from threefold.cli.shared.common import ask_opener, execute
from threefold.cli.shared.options import KeyOptions, opens_the_stores
from threefold.cli.shared.output import Output
from threefold.cli.shared.words import count, moment, size, span, table
from threefold.cli.store.replace import replace
from threefold.kernel.errors import BadInput, Damaged, Unavailable
from threefold.kernel.wrapped_keys import Opener
from threefold.operations.upkeep.inventory import Inventory, take_inventory
from threefold.operations.upkeep.listing import StoreListing
from threefold.operations.upkeep.renew import RenewalResult
from threefold.operations.upkeep.score import FORMULA
from threefold.operations.upkeep.scrub import Scrub, ScrubReport

app = typer.Typer(no_args_is_help=True)
app.command()(replace)

_RATE: Final = re.compile(r"(\d+(?:\.\d+)?)\s*([kKMG]?)B?(?:/s)?")
_UNITS: Final = {"": 1, "k": 10**3, "K": 10**3, "M": 10**6, "G": 10**9}
_MAX_SHOWN: Final = 40

Rate = Annotated[
    str | None,
    typer.Option(help="The maximum rate from and to each store. Default: no limit.", metavar="20MB/s"),
]


def rate_of(text: str | None) -> float | None:
    """``20MB/s``, ``500kB/s``. Raises BadInput."""
    if text is None:
        return None
    match = _RATE.fullmatch(text.strip())
    if match is None or float(match[1]) <= 0:
        raise BadInput(f"invalid rate {text!r}", hint="for example 20MB/s or 500kB/s")
    return float(match[1]) * _UNITS[match[2]]


@app.command()
@opens_the_stores
def scrub(
    given: KeyOptions,
    rate: Rate = None,
    fresh: Annotated[
        bool, typer.Option("--fresh", help="Start from the beginning, and do not continue an interrupted scrub.")
    ] = False,
) -> None:
    """Read and verify every object on every store, and repair missing or damaged copies from the other stores.

    It can run while a DRaaS server runs. An interrupted scrub continues where it stopped. Exit code 1 if no store has
    an intact copy of an object.

    [bold]Example:[/] threefold store scrub --rate 20MB/s
    """
    work = _scrub(given.settings(), given.output, given.opener(), rate_of(rate), None, fresh=fresh)
    execute(work, given.output)


@app.command()
@opens_the_stores
def repair(
    given: KeyOptions,
    store: Annotated[str, typer.Argument(help="The store to repair.", metavar="STORE")],
    rate: Rate = None,
) -> None:
    """Copy to one store the objects that it lacks, and those that the last scrub found damaged on it.

    [bold]Example:[/] threefold store repair S2 --rate 50MB/s
    """
    work = _scrub(given.settings(), given.output, given.opener(), rate_of(rate), store, fresh=True)
    execute(work, given.output)


@app.command()
@opens_the_stores
def lock(given: KeyOptions) -> None:
    """Extend the retention locks of all needed objects now; `threefold protect` does this automatically.

    Use it for objects that are older than the [locks] setting, or if no DRaaS server runs. Exit code 1 if an object
    cannot be locked.

    [bold]Example:[/] threefold store lock
    """
    execute(_lock(given.settings(), given.output, given.opener()), given.output)


@app.command()
@opens_the_stores
def status(given: KeyOptions) -> None:
    """Show each store's contents, the last scrub's findings, its response times, and a score for comparison.

    [bold]Example:[/] threefold store status --json
    """
    execute(_status(given.settings(), given.output, given.opener()), given.output)


async def _scrub(
    found: Settings, output: Output, opener: Opener | None, rate: float | None, only: str | None, *, fresh: bool
) -> None:
    progress = output.progress()
    async with open_parts(found, opener=opener, ask=ask_opener, verb="store") as parts:
        work = Scrub(parts.stores, parts.keyring, parts.clock, parts.health, progress, bytes_per_second=rate)
        try:
            report = await (work.run_pass(fresh=fresh) if only is None else work.repair(only))
        finally:
            output.finish(progress)
    output.result(_facts(report), *_human(report, only))
    if report.lost:
        raise _loss(report)


def _facts(report: ScrubReport) -> dict[str, Any]:
    return {**asdict(report), "unmended": len(report.unmended)}


def _loss(report: ScrubReport) -> Damaged:
    named = ", ".join(report.lost[:3]) + (f" and {len(report.lost) - 3} more" if len(report.lost) > 3 else "")
    point = report.newest_point
    if all(key.startswith("documents/") for key in report.lost):
        return Damaged(
            f"no store has an intact copy of {named}",
            hint="recovery is not affected; if this key file is up to date, delete the damaged documents by hand",
        )
    if point is None:
        return Damaged(
            f"no store has an intact copy of {named}",
            hint="if a store is unavailable, bring it back and run `threefold store scrub` again",
        )
    return Damaged(
        f"no store has an intact copy of {named}",
        hint=f"the newest point that can still be recovered is {point.lsn}, from snapshot {point.snapshot}: "
        f"`threefold recover --to {point.lsn} --snapshot {point.snapshot}`; take a new snapshot now",
    )


def _human(report: ScrubReport, only: str | None) -> list[Table | str]:
    rows = table("store", "verified", "", "missing", "damaged", "unread", "repaired", "")
    for name, objects in report.objects.items():
        counts = report.counts.get(name, {})
        rows.add_row(
            name,
            count(objects, "object"),
            size(report.bytes[name]),
            *(str(counts.get(what, 0)) for what in ("missing", "damaged", "unknown", "mended")),
            f"[red]does not answer: {report.away[name]}[/]" if name in report.away else "",
        )
    lines: list[Table | str] = [*report.notes, rows]
    not_repaired = report.unmended
    if not not_repaired:
        text = "All objects are intact" if only is None else f"{only} has everything that the other stores have"
        lines.append(f"[green]{text}[/] ({span(report.seconds)}).")
        return lines
    lines.append(f"[yellow]{count(len(not_repaired), 'object')} could not be repaired:[/]")
    lines += [f"  {each.store} {each.key}: {each.what}; {each.why}" for each in not_repaired[:_MAX_SHOWN]]
    if len(not_repaired) > _MAX_SHOWN:
        lines.append(f"  and {len(not_repaired) - _MAX_SHOWN} more; --json lists all")
    return lines


async def _lock(found: Settings, output: Output, opener: Opener | None) -> None:
    if not found.locked_stores:
        raise BadInput("no retention locks are configured", hint='set [locks] period = "30d" in threefold.toml')
    progress = output.progress()
    async with open_parts(found, opener=opener, ask=ask_opener, verb="store") as parts:
        renewal = renewal_of(parts, progress, once=True)
        try:
            done = await renewal.run_pass() if renewal else RenewalResult(parts.clock.now())
        finally:
            output.finish(progress)
    rows = table("store", "locked", "extended now", "not locked", "")
    for name in found.locked_stores:
        failed = done.failed.get(name, [])
        numbers = (done.locked.get(name, 0), done.longer.get(name, 0), len(failed))
        rows.add_row(name, *map(str, numbers), f"[red]{done.why[name]}[/]" if name in done.why else "")
    output.result(asdict(done), *done.notes, rows, f"The extended locks end at {moment(done.until)}.")
    if done.failed:
        name, keys = next(iter(done.failed.items()))
        raise Unavailable(
            f"{name} did not lock {count(len(keys), 'object')}, the first is {keys[0]}: {done.why[name]}",
            hint="run `threefold check`: it tests a lock and reports the cause",
        )


async def _status(found: Settings, output: Output, opener: Opener | None) -> None:
    async with open_parts(found, opener=opener, ask=ask_opener, verb="look") as parts:
        inventory = await take_inventory(parts.all_stores, parts.keyring, parts.clock, parts.health)
        roles = _roles(parts)
    scrub = inventory.scrub
    facts = {
        "stores": [{**asdict(each), "role": roles[each.name]} for each in inventory.stores],
        "scrub": {"run": scrub.run, "started": scrub.started, "at": scrub.at, "finished": scrub.finished},
        "score_formula": FORMULA,
    }
    output.result(facts, *_status_tables(inventory, roles))


def _roles(parts: Components) -> dict[str, str]:
    """The role of each store: member, or during a replacement learner (it is filled), joint, leaving or left."""
    membership, named = parts.membership, named_stores(parts.settings)
    roles = dict.fromkeys(parts.all_stores, "member")
    for name in parts.all_stores.keys() - parts.stores.keys():
        roles[name] = "joint" if membership.is_joint else "learner"
        if name == named.leaving or (membership.is_joint and name == membership.leaving):
            roles[name] = "leaving" if membership.is_joint else "left"
    return roles


def _status_tables(inventory: Inventory, roles: Mapping[str, str]) -> list[Table | str]:
    rows = table(
        "store",
        "role",
        "objects",
        "log",
        "wal",
        "packs",
        "manifests",
        "missing",
        "damaged",
        "answered",
        "p50",
        "p99",
        "score",
        spare=("log", "wal", "packs", "manifests", "p50"),
    )
    for each in inventory.stores:
        holds = [each.holds.get(purpose, StoreListing()) for purpose in ("log", "wal", "packs", "manifests")]
        score = each.score
        rows.add_row(
            each.name,
            roles[each.name],
            str(sum(held.objects for held in each.holds.values())) + (" [red]?[/]" if each.trouble else ""),
            *(size(held.bytes) for held in holds),
            *(str(each.found.get(what, 0)) for what in ("missing", "damaged")),
            f"{100 * score.answered:.2f} %" if score else "",
            f"{each.today.p50_ms:.1f} ms",
            f"{each.today.p99_ms:.1f} ms",
            f"{score.score:.0f}" if score else "",
        )
    scrub = inventory.scrub
    last = "No scrub yet. To verify everything: threefold store scrub"
    if scrub.run:
        last = f"Last scrub started {scrub.started}, " + (
            "finished." if scrub.finished else f"not finished: it has reached {scrub.prefix}/."
        )
    troubles = [
        f"[red]{each.name} could not be listed completely:[/] {each.trouble}"
        for each in inventory.stores
        if each.trouble
    ]
    return [rows, *troubles, last, f"Score: {FORMULA}, over 30 days."]
