"""The overview leads with the action that fits the state, and offers only what is possible."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.features.console.states import (
    ENDED,
    GOING_ON,
    NO_ANSWER,
    NOBODY_SAVES,
    PROTECTED,
    SITE_LOST,
    STORE_DOWN,
    judged,
    with_standby,
)
from tests.support.failover.samples import switch_until
from threefold.features.console.next_action import (
    COPY,
    DRILL,
    FAIL_OVER,
    GO_ON,
    RECOVER,
    SNAPSHOT,
    STORES,
    SWITCH,
    OfferedAction,
    Offers,
    offers_for,
)
from threefold.features.drill.drill_health import DrillStatus
from threefold.features.drill.reports.drill_schedule import DrillHistory
from threefold.health.rules.protection import LeaderSeen
from threefold.health.status.collector import unknown_status
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.errors import BadInput
from threefold.protect.sites.switch_steps import Switches


def _switching(status: ProtectionStatus, step: str) -> ProtectionStatus:
    switches = Switches((switch_until(step),))
    return replace(status, sites=replace(status.sites, switches=switches, active=switches.active("north")))


CASES: dict[str, tuple[ProtectionStatus, OfferedAction | None, list[OfferedAction]]] = {
    "protected": (PROTECTED, COPY, [DRILL]),
    "never drilled": (replace(PROTECTED, details=(DrillStatus(DrillHistory(), None, ()),)), DRILL, [COPY]),
    "with a standby": (with_standby(PROTECTED), COPY, [DRILL, FAIL_OVER]),
    "no snapshot": (judged(snapshots=0), SNAPSHOT, [DRILL, COPY]),
    "one store down": (STORE_DOWN, STORES, [DRILL, COPY]),
    "two stores down": (with_standby(NOBODY_SAVES), GO_ON, [STORES]),
    "no DRaaS server": (judged(seen=ENDED), GO_ON, [DRILL, COPY]),
    "work goes on": (GOING_ON, STORES, []),
    "site lost": (SITE_LOST, RECOVER, [STORES, COPY]),
    "only PostgreSQL lost": (judged(commits=NO_ANSWER, seen=LeaderSeen("waiting-for-primary", "", 1)), RECOVER, [COPY]),
    "site lost, standby ready": (with_standby(SITE_LOST), FAIL_OVER, [RECOVER, STORES, COPY]),
    "site lost, standby silent": (with_standby(SITE_LOST, age_s=60), RECOVER, [STORES, COPY]),
    "site lost, standby not ready": (with_standby(SITE_LOST, copy_ready=False), RECOVER, [STORES, COPY]),
    "the other site asks": (with_standby(PROTECTED, give_up=True), FAIL_OVER, [RECOVER, COPY]),
    "only the console cannot log in": (judged(commits=NO_ANSWER), None, [RECOVER, DRILL, COPY]),
    "switch under way": (_switching(with_standby(judged(seen=ENDED)), "fenced"), SWITCH, [DRILL, COPY]),
    "the new site waits": (_switching(judged(seen=ENDED), "serving"), GO_ON, [SWITCH, DRILL, COPY]),
    "invalid settings": (unknown_status("crm", BadInput("invalid")), None, []),
}


@pytest.mark.parametrize(("status", "lead", "others"), CASES.values(), ids=CASES)
def test_the_leading_action_fits_the_state(
    status: ProtectionStatus, lead: OfferedAction | None, others: list[OfferedAction]
) -> None:
    assert offers_for(status, guard_allowed=True) == Offers(lead, tuple(others))


def test_work_cannot_go_on_where_the_settings_need_the_wait() -> None:
    assert offers_for(NOBODY_SAVES, guard_allowed=False) == Offers(STORES)


def test_a_lost_site_is_not_recovered_from_one_store() -> None:
    offers = offers_for(judged(commits=NO_ANSWER, seen=ENDED, silent=("S1", "S2")), guard_allowed=True)
    assert (offers.lead.path, offers.others) == (STORES.path, ())
    assert "two stores must answer" in offers.lead.why
