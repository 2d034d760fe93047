"""What the CRM shows of a measured status."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.waiting import delay
from threefold.health.rules.judgement import Core, Surroundings, judge
from threefold.health.rules.protection import Commits, LeaderSeen, StoreSeen
from threefold.health.status.system_status import ProtectionStatus, Sites
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.finding import Finding
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.primary.commit_wait import Effect, commit_finding
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.ui.printing.protection_words import Level
from threefold_crm.model.serving_site import ProtectionState, ServingSite, WaitCause
from threefold_crm.wiring import measured_protection as crm_protection
from threefold_crm.wiring.measured_protection import CrmProtection

_SYSTEM = 7
_CLOCK = SystemClock()
_NOT_WAITING = commit_finding(Effect.UNCONFIRMED, "saves do not wait for the stores")


class _StoppedClock(SystemClock):
    def monotonic(self) -> float:
        return 0.0


def _status(state: str = "streaming", stores: int = 3, *problems: Finding) -> ProtectionStatus:
    leader = LeaderStatus(1, "", "", "", 1, 1, "", state, "", _SYSTEM, 1, Lsn(0), Lsn(0), "sync", 0.0)
    lines = tuple(StoreSeen(f"S{n}", "voting", n < stores, 0.0 if n < stores else 60.0) for n in range(3))
    commits, seen, sites = Commits(problems), LeaderSeen(state, "", 0.0), Sites()
    found = judge(Core(commits, seen, lines), Surroundings()).whole
    return ProtectionStatus(
        system="crm",
        site="",
        at=_CLOCK.now(),
        assessment=found,
        sites=sites,
        stores=lines,
        leader=leader,
        leader_seen=seen,
        commits=commits,
    )


def _shown(status: ProtectionStatus | BadInput, age_s: float = 0.0, system: int = _SYSTEM) -> ProtectionState:
    protection = CrmProtection(None, _StoppedClock())
    protection.record(status, -age_s)
    return protection.state(system)


@pytest.mark.usefixtures("virtual_time")
async def test_an_unused_crm_pauses_and_measures_before_the_next_read(monkeypatch: pytest.MonkeyPatch) -> None:
    measured_at = []

    async def read_again(*_: object) -> ProtectionStatus:
        measured_at.append(_CLOCK.monotonic())
        await delay(1)
        return _status()

    monkeypatch.setattr(crm_protection, "read_again", read_again)
    stores: Any = SimpleNamespace(parts=True)
    protection = CrmProtection(stores, _CLOCK)
    task = asyncio.create_task(protection.measure())
    await delay(3600)
    assert len(measured_at) == 8
    await protection.resume()
    assert protection.state(_SYSTEM).level is Level.PROTECTED
    await cancel_and_wait(task)


@pytest.mark.parametrize(
    ("status", "level", "waiting"),
    [
        (_status(), Level.PROTECTED, None),
        (_status(stores=2), Level.DEGRADED, None),
        (_status("waiting-for-stores", 1), Level.UNPROTECTED, WaitCause.STORES),
        (_status("stopped"), Level.UNPROTECTED, WaitCause.SERVER),
        (_status("waiting-for-stores", 1, _NOT_WAITING), Level.UNPROTECTED, None),
        (_status("spooling", 1), Level.UNPROTECTED, None),
        (BadInput("the key file is outdated"), Level.UNKNOWN, None),
    ],
)
def test_the_level_and_why_commits_wait(status: ProtectionStatus, level: Level, waiting: WaitCause | None) -> None:
    shown = _shown(status)
    assert (shown.level, shown.waiting, bool(shown.alerts)) == (level, waiting, level is not Level.PROTECTED)


def test_the_bell_names_a_fault_once() -> None:
    status = _status("waiting-for-stores", 1)
    assert len([each for each in status.assessment.reasons if each.text.startswith("saves wait:")]) == 2
    assert len([each for each in _shown(status).faults if each.text.startswith("saves wait:")]) == 1


def test_protected_expires_without_a_new_measurement() -> None:
    assert [_shown(_status(), age_s).level for age_s in (3.9, 4.1)] == [Level.PROTECTED, Level.UNKNOWN]
    assert CrmProtection(None, _CLOCK).state(_SYSTEM).level is Level.UNKNOWN


def test_the_protection_of_another_database_does_not_count() -> None:
    assert _shown(_status(), system=8).level is Level.UNPROTECTED


@pytest.mark.parametrize("level", Level)
@pytest.mark.parametrize("fault", [{}, {"writable": False}, {"writable": False, "read_only": "a move"}])
def test_only_a_protected_site_that_works_is_green(level: Level, fault: dict[str, Any]) -> None:
    site = replace(ServingSite("north", 7, protection=ProtectionState(level)), **fault)
    assert (site.tone == "green") == (level is Level.PROTECTED and not fault)
    assert "epoch" not in site.words
