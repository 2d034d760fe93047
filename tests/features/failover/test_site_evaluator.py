"""An agent neither fences production for a standby that would not be promoted, nor takes a promotion for a failure."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest

from tests.support.waiting import until
from threefold.features.failover import site_evaluator
from threefold.features.failover.detection.diagnosis import Diagnosis, DiagnosisKind
from threefold.features.failover.failover_policy import AdvisedAction, StandbyReadiness
from threefold.features.failover.site_evaluator import SiteEvaluator
from threefold.features.standby.machine_fit import OPEN_ANYWAY
from threefold.kernel.clock import SystemClock
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import discard_event
from threefold.protect.sites.switch_steps import StepKind, Switch, Switches, SwitchStep
from threefold.recover.folder.marker import MARKER


def test_no_switch_is_ordered_to_a_lesser_build_until_a_person_allows_it(tmp_path):
    (tmp_path / MARKER).write_text('{"machine": {"build": "this machine lacks lz4"}}')
    deps: Any = SimpleNamespace(
        clock=SystemClock(),
        report=discard_event,
        policy="automatic",
        place=SimpleNamespace(site="here"),
        standby_manager=SimpleNamespace(copy=StandbyReadiness(ready=True)),
        hands=SimpleNamespace(data_dir=tmp_path),
    )
    journal: Any = SimpleNamespace(switches=Switches(()), active=Switches(()).active("there"))
    hold: Any = None
    evaluator = SiteEvaluator(deps, journal, hold)
    evaluator.verdict = Diagnosis(DiagnosisKind.SITE_FAILURE, "no answer", (), 0.0, give_up=True)

    evaluator._advise()
    refusal = evaluator.advice
    assert refusal.action is AdvisedAction.ASK
    assert "lacks lz4" in refusal.sentence

    (tmp_path / OPEN_ANYWAY).touch()
    evaluator._advise()
    assert evaluator.advice.action is AdvisedAction.ORDER


@pytest.mark.parametrize("end", ["serving", "recovery"])
async def test_refused_connections_count_only_from_the_end_of_a_promotion(end, monkeypatch):
    refused = Diagnosis(DiagnosisKind.SERVICE_DISRUPTION, "is not running", (), 0.0, give_up=True, host_answers=True)
    diagnoser = MagicMock()
    verdict = diagnoser.return_value.__aenter__.return_value.verdict = MagicMock(return_value=refused)
    monkeypatch.setattr(site_evaluator, "SiteDiagnoser", diagnoser)
    monkeypatch.setattr(site_evaluator, "_cluster_for", AsyncMock(return_value=None))
    deps = MagicMock(clock=SystemClock(), report=discard_event, policy="confirm", place=SimpleNamespace(site="here"))
    deps.standby_manager = SimpleNamespace(copy=StandbyReadiness(ready=False), position=None)
    journal: Any = SimpleNamespace()

    def decide(*kinds: StepKind, after_switch: int = 0) -> None:
        facts = {"to": "there", "source": "here", "planned": True, "dsn": "host=there"}
        steps = tuple(SwitchStep(kind, "", "", 0.0, facts) for kind in (StepKind.ORDERED, StepKind.FENCED, *kinds))
        journal.switches = Switches((Switch(1, steps, len(steps)),), after_switch)
        journal.active = journal.switches.active("here")

    decide(StepKind.PROMOTING)
    evaluator = SiteEvaluator(deps, journal, SimpleNamespace(reason=AsyncMock(return_value="")))
    running = asyncio.create_task(evaluator.run())
    try:
        await until(lambda: verdict.call_count > 1, "second evaluation")
        assert (evaluator.advice.action, evaluator.verdict.give_up) == (AdvisedAction.NOTHING, False)
        if end == "serving":
            decide(StepKind.PROMOTING, StepKind.SERVING)
        else:
            decide(StepKind.PROMOTING, after_switch=1)
        await until(lambda: evaluator.advice.action is AdvisedAction.ASK, "request for a decision")
        assert diagnoser.call_count == 2, "the new one has not seen the promotion's refusals"
    finally:
        await cancel_and_wait(running)
