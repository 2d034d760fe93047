"""The list of the systems, the worst first. A console for one system opens with its overview."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from starlette.responses import RedirectResponse, Response

from threefold.features.console.console_visit import Visit, route
from threefold.features.console.next_action import with_cause_first
from threefold.features.console.pages import overview_page as facts
from threefold.health.rules.protection import GRAVEST
from threefold.health.status import status_words
from threefold.health.status.system_status import ProtectionStatus

_PAGE_WAIT_S: Final = 1.0  # then the list appears, with grey rows for the systems that are not measured yet
_LIVE_WAIT_S: Final = 1.2
_MEASURING: Final = "being measured"


@dataclass(frozen=True, slots=True)
class SystemRow:
    """One system in the console's list of systems.

    ``headline`` is None until the system is measured. The lowest ``rank`` is the worst.
    """

    name: str
    rank: tuple[bool, int, bool] = (True, len(GRAVEST) - 1, True)
    headline: status_words.Headline | None = None
    claims: bool = False
    rpo: facts.OverviewFact = facts.UNKNOWN
    snapshot: facts.OverviewFact = facts.UNKNOWN
    drill: facts.OverviewFact = facts.UNKNOWN


def row_of(status: ProtectionStatus, snapshot: facts.OverviewFact) -> SystemRow:
    headline, assessment = status_words.headline(with_cause_first(status)), status.assessment
    rank = not headline.alarm, GRAVEST.index(assessment.protection), not status.applications
    shown = facts.rpo(status), snapshot, facts.last_drill(status)
    return SystemRow(status.system, rank, headline, assessment.holds, *shown)


def context_of(rows: list[SystemRow]) -> dict[str, Any]:
    rows = sorted(rows, key=lambda row: (row.rank, row.name))
    states = (row.headline.state if row.headline else _MEASURING for row in rows)
    stopped = [row.name for row in rows if row.headline and row.headline.alarm]
    return {"rows": rows, "summary": status_words.systems_summary(states), "stopped": stopped}


async def _first_page(visit: Visit) -> Response:
    if not visit.console.several:
        return RedirectResponse(visit.base_of(visit.console.systems.all()[0].name), 303)
    return visit.page("systems.html", **await _measure(visit, _PAGE_WAIT_S))


async def _live(visit: Visit) -> Response:
    return visit.page("systems_live.html", **await _measure(visit, _LIVE_WAIT_S))


async def _measure(visit: Visit, wait_s: float) -> dict[str, Any]:
    rows = [
        row_of(status, facts.last_snapshot(system.snapshots.value, status)) if status else SystemRow(system.name)
        for system, status in await visit.console.systems.measure_all(wait_s)
    ]
    return context_of(rows)


ROUTES = [route("/", _first_page), route("/systems", _live)]
