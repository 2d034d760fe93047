"""The plan's findings include the protection and the last drill: on the page, in the API and in the PDF."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import UTC, datetime
from uuid import uuid4

import psycopg
import pytest

from tests.support.crm import statements
from tests.support.crm.database import crm
from tests.support.crm.plan_world import pdf_words, words
from tests.support.crm.services import NO_EDGE
from threefold.ui.printing.protection_words import DrillVerdict, Level, StatusReason
from threefold_crm.model.permissions import SYSTEM, Actor, UserRole
from threefold_crm.model.serving_site import ProtectionState, ServingSite
from threefold_crm.readiness.plan import plan_versions
from threefold_crm.readiness.plan.plan_reading import export_plan
from threefold_crm.sample.company import load_company

PASSED = DrillVerdict(datetime(2026, 1, 1, tzinfo=UTC))
FINE = ProtectionState(Level.PROTECTED, drills=PASSED)
STOPPED = ProtectionState(
    Level.UNPROTECTED, (StatusReason("<S2> does not answer", "threefold store status"),), drills=PASSED
)


@pytest.mark.parametrize(
    ("state", "beginnings"),
    [
        (FINE, []),
        (STOPPED, ["Not protected."]),
        (replace(FINE, level=Level.DEGRADED), ["Protection reduced."]),
        (ProtectionState(), ["Protection unknown.", "The result of the last drill is unknown."]),
        (replace(FINE, drills=DrillVerdict()), ["No drill has passed yet."]),
        (replace(FINE, drills=DrillVerdict(None, (StatusReason("a drill failed"),))), ["A drill failed."]),
        (replace(FINE, drills=replace(PASSED, faults=(StatusReason("a drill is overdue"),))), ["A drill is overdue."]),
    ],
)
def test_only_a_protected_system_with_a_passed_drill_has_none(state: ProtectionState, beginnings: list[str]) -> None:
    assert all(text.startswith(start) for text, start in zip(state.finding_texts, beginnings, strict=True))


async def test_they_are_shown_and_printed_but_never_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    state = [FINE]
    monkeypatch.setattr(statements, "NO_EDGE", replace(NO_EDGE, site=lambda: ServingSite(protection=state[0])))
    async with (
        crm() as env,
        statements.world(env.database, Actor(UserRole.ADMINISTRATOR, uuid4())) as ada,
        statements.world(env.database, Actor(UserRole.EMPLOYEE, uuid4())) as employee,
    ):
        with psycopg.connect(env.pg.dsn()) as connection:
            load_company(connection, 7, datetime.now(UTC))
        assert "Nothing is missing" in words((await ada.ask("GET", "/plan")).body)
        printed = pdf_words((await ada.ask("GET", "/plan/print")).body)
        assert "The plan has no findings. The protection and the last drill are stated as of" in printed

        state[0] = STOPPED
        page, for_employee = [words((await each.ask("GET", "/plan")).body) for each in (ada, employee)]
        assert "Findings 1 Not protected. New changes may not reach the backup. <S2> does not answer." in page
        assert "Findings 1 Not protected." in for_employee
        assert "<S2>" not in for_employee
        plan = json.loads((await employee.ask("GET", "/api/v1/plan")).body)
        assert (plan["findings"], plan["changed_since_approval"]) == (STOPPED.finding_texts, False)
        for path in ("/plan/print", "/plan/print?version=1"):
            printed = pdf_words((await employee.ask("GET", path)).body)
            assert "Not protected." in printed
            assert "no findings" not in printed

        async with env.database.write(SYSTEM) as tx:
            await plan_versions.approve(tx)
            assert "Not protected" not in json.dumps(await export_plan(tx.connection))
        state[0] = FINE
        assert "Not protected" not in pdf_words((await ada.ask("GET", "/plan/print?version=2")).body)


def test_the_bell_shows_a_failed_drill_once() -> None:
    faults = (StatusReason("a drill failed"),)
    assert len(ProtectionState(Level.DEGRADED, faults, drills=DrillVerdict(None, faults)).alerts) == 1
