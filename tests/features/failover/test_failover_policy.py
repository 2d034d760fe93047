"""What an agent does about a verdict, and every reason to wait or to ask."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest

from threefold.features.failover.failover_policy import AdvisedAction, ClusterSeen, StandbyReadiness, advise
from threefold.protect.sites.switch_steps import StepKind, Switch, Switches, SwitchStep

READY = StandbyReadiness(ready=True)
FULL = (StepKind.ORDERED, StepKind.FENCED, StepKind.PROMOTING, StepKind.SERVING, StepKind.PROTECTED)


@dataclass
class Verdict:
    sentence: str = "no monitor has reached karachi for 9 s"
    give_up: bool = True


def _switch(number: int, to: str, source: str, kinds: tuple[StepKind, ...] = FULL, *, planned: bool = False) -> Switch:
    facts = {"to": to, "source": source, "planned": planned}
    return Switch(number, tuple(SwitchStep(kind, "", "", 0.0, facts) for kind in kinds), len(kinds))


def _advise(*switches: Switch, site: str = "eu", **more: Any) -> tuple[AdvisedAction, str]:
    journal = Switches(switches)
    facts: dict[str, Any] = {
        "policy": "automatic",
        "switches": journal,
        "active": journal.active("karachi"),
        "verdict": Verdict(),
        "copy": READY,
    }
    advice = advise(site=site, **{**facts, **more})
    return advice.action, advice.sentence


def test_a_failed_site_is_replaced() -> None:
    assert _advise() == (AdvisedAction.ORDER, Verdict().sentence)


@pytest.mark.parametrize("policy", ["automatic", "confirm", "manual"])
def test_an_agent_without_a_quorum_does_nothing(policy: str) -> None:
    action, why = _advise(policy=policy, switches=None, active=None)
    assert action is AdvisedAction.NOTHING
    assert "cut off" in why


def test_a_slow_site_is_not_replaced() -> None:
    assert _advise(verdict=Verdict("slow", give_up=False)) == (AdvisedAction.NOTHING, "slow")


def test_no_switch_is_ordered_while_another_is_under_way() -> None:
    action, why = _advise(_switch(1, "third", "karachi", (StepKind.ORDERED, StepKind.FENCED)))
    assert action is AdvisedAction.NOTHING
    assert "switch 1 to third is under way (fenced)" in why


def test_the_active_site_orders_no_switch() -> None:
    assert _advise(_switch(1, "eu", "karachi"))[0] is AdvisedAction.NOTHING


@pytest.mark.parametrize("policy", ["confirm", "manual"])
def test_other_policies_ask_for_confirmation(policy: str) -> None:
    action, why = _advise(policy=policy)
    assert action is AdvisedAction.ASK
    assert "threefold failover" in why


def test_a_standby_that_is_not_ready_is_not_promoted_automatically() -> None:
    action, why = _advise(copy=StandbyReadiness(ready=False, why="it is being restored"))
    assert action is AdvisedAction.ASK
    assert "it is being restored" in why


def test_a_fail_over_is_not_reversed_automatically() -> None:
    """eu took over from karachi; now eu fails, and karachi's agent must ask."""
    action, why = _advise(_switch(1, "eu", "karachi"), site="karachi")
    assert action is AdvisedAction.ASK
    assert "is not reversed automatically" in why


def test_a_planned_failback_allows_the_next_automatic_fail_over() -> None:
    there, back = _switch(1, "eu", "karachi"), _switch(2, "karachi", "eu", planned=True)
    assert _advise(there, back)[0] is AdvisedAction.ORDER


def test_an_abandoned_switch_is_ignored() -> None:
    assert _advise(_switch(1, "eu", "karachi", (StepKind.ORDERED, StepKind.ABANDONED)))[0] is AdvisedAction.ORDER


def test_a_site_that_was_never_protected_is_not_replaced_automatically() -> None:
    action, why = _advise(_switch(1, "eu", "karachi", FULL[:-1]), site="third")
    assert action is AdvisedAction.ASK
    assert "failed before it was protected" in why


@pytest.mark.parametrize(
    ("policy", "failed_s", "alive", "action", "words"),
    [
        ("automatic", 45, (), AdvisedAction.NOTHING, "has 60 s to promote a node"),
        ("confirm", 45, (), AdvisedAction.NOTHING, "has 60 s to promote a node"),
        ("automatic", 600, ("db2:5432",), AdvisedAction.ASK, "still answers at db2:5432"),
        ("automatic", 61, (), AdvisedAction.ORDER, Verdict().sentence),
    ],
)
def test_only_a_whole_cluster_is_replaced(
    policy: str, failed_s: float, alive: tuple[str, ...], action: AdvisedAction, words: str
) -> None:
    found, why = _advise(policy=policy, cluster=ClusterSeen("Patroni cluster one", failed_s, alive))
    assert found is action
    assert words in why
