"""The page of the stores. Only their state is live; the facts that need further requests are each loaded once."""

from __future__ import annotations

from dataclasses import dataclass, replace

from starlette.responses import Response

from threefold.features.console.console_visit import SYSTEM, Visit, route
from threefold.features.console.console_words import store_words
from threefold.features.console.store_facts import answering, contents_of, newest_locks
from threefold.features.cost.measuring import measure_cost
from threefold.features.cost.objectives import Objectives
from threefold.health.status.status_lines import StatusLine, Tone
from threefold.health.status.status_words import store_state
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.output.words import exact_duration
from threefold.recover.sheet.page import to_html
from threefold.recover.sheet.recovery_sheet import facts_of_system, sheet_of
from threefold.settings.price_table import prices_of
from threefold.settings.sections.sections import Settings
from threefold.storage.traffic.prices import money
from threefold.upkeep.scrub.scrub_record import read_record
from threefold.upkeep.scrub.scrub_words import last_scrub


@dataclass(frozen=True, slots=True)
class StoreRow:
    """One store in the console's table of stores.

    ``write_ms`` is the median time of the leader's writes, or 0 if it is unknown.
    """

    name: str
    provider: str
    address: str
    state: StatusLine
    reason: str
    write_ms: float
    remedy: str = ""


def rows_of(settings: Settings, status: ProtectionStatus | None) -> list[StoreRow]:
    """Build a table row for each store of the settings. ``status`` is None before the first measurement."""
    lives = bool(status and status.leader_seen and status.leader_seen.lives)
    lines = {each.name: each for each in status.leader.stores} if status and status.leader else {}
    observed = {each.name: each for each in status.stores} if status else {}
    rows = []
    for store in settings.store:
        line, seen = lines.get(store.name), observed.get(store.name)
        state = StatusLine(Tone.UNKNOWN, lead="unknown" if status else "measuring")
        if seen or (line and lives):
            state = store_state(line, seen, status.leader if status else None, lives=lives)
        reported = line if lives and state.tone is not Tone.UNKNOWN else None
        reason = (seen.reason if seen else "") or (reported.reason if reported else "")
        write_ms = reported.p50_ms if reported and state.tone is not Tone.BAD else 0.0
        plain = replace(state, lead=store_words(state))
        remedy = seen.remedy if seen and reason else ""
        rows.append(StoreRow(store.name, store.provider, store.address, plain, reason, write_ms, remedy))
    return rows


async def _page(visit: Visit) -> Response:
    settings = visit.system.settings
    period = exact_duration(settings.locks.period.total_seconds())
    return visit.page("stores.html", rows=rows_of(settings, None), settings=settings, lock_period=period)


async def _state(visit: Visit) -> Response:
    return visit.page("stores_state.html", rows=rows_of(visit.system.settings, await visit.system.measure()))


async def _scrub(visit: Visit) -> Response:
    async with answering(visit) as (parts, _):
        record = await read_record(parts.stores, parts.keyring)
    return visit.page("stores_scrub.html", record=record, text=last_scrub(record))


async def _space(visit: Visit) -> Response:
    return visit.page("stores_space.html", contents=await contents_of(visit))


async def _cost(visit: Visit) -> Response:
    async with answering(visit) as (parts, _):
        report = await measure_cost(parts, prices_of(parts.settings), Objectives(None, None))
    return visit.page("stores_cost.html", report=report, money=money)


async def _locks(visit: Visit) -> Response:
    async with answering(visit) as (parts, _):
        return visit.page("stores_locks.html", settings=parts.settings, ends=await newest_locks(parts))


async def _sheet(visit: Visit) -> Response:
    """The recovery sheet as a file, to be printed or kept elsewhere."""
    async with visit.system.parts() as parts:
        page = to_html(sheet_of(parts.settings, await facts_of_system(parts), parts.clock.now()))
    headers = {"content-disposition": f'attachment; filename="recovery-sheet-{parts.settings.system.name}.html"'}
    return Response(page.encode(), media_type="application/octet-stream", headers=headers)


ROUTES = [
    route(f"{SYSTEM}/stores/sheet", _sheet),
    route(f"{SYSTEM}/stores", _page),
    route(f"{SYSTEM}/stores/state", _state),
    route(f"{SYSTEM}/stores/scrub", _scrub),
    route(f"{SYSTEM}/stores/space", _space),
    route(f"{SYSTEM}/stores/cost", _cost),
    route(f"{SYSTEM}/stores/locks", _locks),
]
