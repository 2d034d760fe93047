"""The states that the console has to explain, as the judgement of health gives them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from tests.support.failover.samples import agent_status
from tests.support.statuses import status_of
from threefold.health.rules.judgement import Core, Surroundings, judge
from threefold.health.rules.protection import Commits, LeaderSeen
from threefold.health.status.system_status import ProtectionStatus
from threefold.protect.primary.commit_wait import GOES_ON

ENDED = LeaderSeen("streaming", "", 1.0, ended="(process 7) has ended")
NO_ANSWER = Commits(None, "connection refused")


def judged(*, snapshots: int = 1, **observed: Any) -> ProtectionStatus:
    status = status_of(**observed)
    health = judge(Core(status.commits, status.leader_seen, status.stores, snapshots=snapshots), Surroundings())
    return replace(status, assessment=health.whole, database=health.database)


def with_standby(status: ProtectionStatus, age_s: float = 1, **report: Any) -> ProtectionStatus:
    return replace(
        status, sites=replace(status.sites, agents={"south": agent_status("south", **report)}, ages={"south": age_s})
    )


PROTECTED = judged()
STORE_DOWN = judged(silent=("S3",))
NOBODY_SAVES = judged(silent=("S2", "S3"))
GOING_ON = judged(silent=("S2", "S3"), commits=Commits((GOES_ON,)))
SITE_LOST = judged(commits=NO_ANSWER, seen=LeaderSeen("streaming", "", 60.0), silent=("S1",))
