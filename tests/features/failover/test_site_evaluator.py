"""An agent does not fence production for a standby that would not be promoted."""

from types import SimpleNamespace
from typing import Any

from threefold.features.failover.detection.diagnosis import Diagnosis, DiagnosisKind
from threefold.features.failover.failover_policy import AdvisedAction, StandbyReadiness
from threefold.features.failover.site_evaluator import SiteEvaluator
from threefold.features.standby.machine_fit import OPEN_ANYWAY
from threefold.kernel.clock import SystemClock
from threefold.kernel.report import discard_event
from threefold.protect.sites.switch_steps import Switches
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
