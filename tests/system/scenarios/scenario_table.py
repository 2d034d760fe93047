"""The list of scenarios, which test_scenarios.py runs.

``story``      what happens
``actions``    the same as actions
``outcome``    FAIL_OVER: the recovery site becomes active. CONTINUE: there is no switch, and commits continue during
               the fault. WAIT: no change is acknowledged during the fault, and commits continue after it
``verdicts``   the agent must report one of these, if there are any
``never``      the agent must not report any of these; without a switch, no verdict ever recommends to give up the site
``hold``       how long the fault lasts if there is no switch
``after``      actions that end the fault; changes must then be acknowledged again
``clocks_at``  the hosts whose clock the actions shift
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from tests.system.scenarios import actions
from tests.system.scenarios.actions import Action

FAIL_OVER: Final = "fail-over"
CONTINUE: Final = "go on"
WAIT: Final = "wait"


@dataclass(frozen=True, slots=True)
class Scenario:
    name: str
    story: str
    actions: tuple[Action, ...]
    outcome: str
    verdicts: tuple[str, ...] = ()
    never: tuple[str, ...] = ()
    hold: float = 6.0
    after: tuple[Action, ...] = (actions.repair_links(),)
    clocks_at: tuple[str, ...] = ()
    options: tuple[str, ...] = ()  # special preparations, see test_scenarios.py
    sections: dict[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return self.name


WITHOUT_SWITCH: Final = (
    Scenario(
        "one store lost",
        "The host of one store fails. Two stores are enough: commits continue, and there is no switch.",
        (actions.lose_host("s2"),),
        CONTINUE,
        verdicts=("healthy", "store-failure"),
        after=(actions.repair_links(), actions.start_store("s2")),
    ),
    Scenario(
        "two stores lost",
        "Two stores fail. Commits wait, because one copy is not enough. There is no switch, because no monitor can "
        "see a quorum. Commits continue when the stores return.",
        (actions.lose_host("s1"), actions.lose_host("s3")),
        WAIT,
        hold=8,
        never=("site-failure",),
        after=(actions.repair_links(), actions.start_store("s1"), actions.start_store("s3")),
    ),
    Scenario(
        "500 ms delay",
        "Every link is half a second slower in each direction. This is slow, but not a failure.",
        (actions.everywhere(delay=0.5),),
        CONTINUE,
        hold=15,
        never=("site-failure",),
    ),
    Scenario(
        "30 % loss",
        "Every link loses three of ten packets. This is slow, but not a failure.",
        (actions.everywhere(loss=0.3),),
        CONTINUE,
        hold=20,
        never=("site-failure",),
    ),
    Scenario(
        "flapping link",
        "The link between the two sites repeatedly works for two seconds and fails for one.",
        (actions.between("primary", "recovery", flap=(2.0, 1.0)),),
        CONTINUE,
        hold=15,
        never=("site-failure",),
    ),
    Scenario(
        "primary stalls for 6 s",
        "All processes of the primary stall for six seconds, as when its machine is migrated.",
        (actions.stall_postgres(6),),
        CONTINUE,
        never=("site-failure",),
    ),
    Scenario(
        "primary stalls for 25 s",
        "All processes of the primary stall for 25 seconds. Up to 30 seconds are tolerated.",
        (actions.stall_postgres(25),),
        CONTINUE,
    ),
    Scenario(
        "DRaaS host lost",
        "The host of the recovery site fails, with the DRaaS server and the standby. A second DRaaS server waits at "
        "the primary's site. It takes over the leadership, and commits continue. There is no switch.",
        (actions.start_second_draas(), actions.lose_host("recovery")),
        CONTINUE,
        hold=25,
    ),
    Scenario(
        "wrong clock at the primary",
        "The clock of the primary's host is an hour ahead, then an hour behind. No decision depends on a clock.",
        (actions.set_clock_offset("primary", 3600), actions.wait(3), actions.set_clock_offset("primary", -3600)),
        CONTINUE,
        never=("site-failure",),
        after=(actions.set_clock_offset("primary", 0),),
        clocks_at=("primary",),
    ),
    Scenario(
        "wrong clock at the recovery site",
        "The clock of the DRaaS server and the agent is an hour ahead. S3 refuses signatures that are off by more "
        "than 15 minutes, but open frame streams need none, so commits continue for a while. There is no switch.",
        (actions.set_clock_offset("recovery", 3600),),
        CONTINUE,
        hold=12,
        after=(actions.set_clock_offset("recovery", 0),),
        clocks_at=("recovery",),
    ),
    Scenario(
        "wrong clock at the recovery site, with a second DRaaS server",
        "The clock is an hour behind. A second DRaaS server at the primary's site, which the stores accept, takes "
        "over.",
        (actions.start_second_draas(), actions.set_clock_offset("recovery", -3600)),
        CONTINUE,
        hold=20,
        after=(actions.set_clock_offset("recovery", 0),),
        clocks_at=("recovery",),
    ),
    Scenario(
        "wrong clock at a store",
        "The clock of one store's host is an hour ahead.",
        (actions.set_clock_offset("s1", 3600),),
        CONTINUE,
        never=("site-failure",),
        after=(actions.set_clock_offset("s1", 0),),
        clocks_at=("s1",),
    ),
    Scenario(
        "wrong clock at the third site",
        "The clock of the sentinel outside both sites is an hour ahead, then an hour behind.",
        (actions.set_clock_offset("third", 3600), actions.wait(3), actions.set_clock_offset("third", -3600)),
        CONTINUE,
        never=("site-failure",),
        after=(actions.set_clock_offset("third", 0),),
        clocks_at=("third",),
    ),
)

PARTITIONS: Final = (
    Scenario(
        "partition of the two sites",
        "No packet passes between the primary's site and the recovery site. All other links work. Commits wait for the "
        "DRaaS server. There is no switch, because the third site sees that the primary is alive.",
        (actions.cut("primary", "recovery"),),
        WAIT,
        hold=20,
        verdicts=("network-failure",),
        never=("site-failure",),
    ),
    Scenario(
        "partition of the two sites, with a second DRaaS server",
        "The same, with a second DRaaS server at the primary's site. It takes over from the one that cannot reach the "
        "primary, and commits continue.",
        (actions.start_second_draas(), actions.cut("primary", "recovery")),
        CONTINUE,
        hold=30,
        verdicts=("network-failure",),
        never=("site-failure",),
    ),
    Scenario(
        "asymmetric loss between the two sites",
        "Packets from the primary to the recovery site are lost. The other direction works. There is no switch.",
        (actions.cut("primary", "recovery", one_way=True),),
        WAIT,
        hold=20,
        verdicts=("network-failure",),
        never=("site-failure",),
    ),
)

WITH_SWITCH: Final = (
    Scenario(
        "primary killed",
        "All processes of the primary's PostgreSQL are killed, but its host responds. It is given up after two "
        "seconds.",
        (actions.kill_postgres(),),
        FAIL_OVER,
        verdicts=("service-disruption",),
    ),
    Scenario(
        "primary host lost",
        "The host of the primary loses its power.",
        (actions.lose_host("primary"),),
        FAIL_OVER,
        verdicts=("site-failure",),
    ),
    Scenario(
        "primary isolated",
        "The primary keeps running, but no host can reach it. Its local clients get no acknowledgement, and the "
        "recovery site takes over. When the links are repaired, the old primary is harmless, and its clients follow.",
        (actions.isolate("primary"),),
        FAIL_OVER,
        verdicts=("site-failure",),
    ),
    Scenario(
        "packets from the primary lost",
        "All packets from the primary are lost. Packets to the primary arrive.",
        (actions.cut("primary", "recovery", "s1", "s2", "s3", "third", one_way=True),),
        FAIL_OVER,
        verdicts=("site-failure",),
    ),
    Scenario(
        "one store lost, then the primary",
        "The host of a store fails, and some seconds later the host of the primary. Two stores have all data.",
        (actions.lose_host("s1"), actions.wait(3), actions.lose_host("primary")),
        FAIL_OVER,
        verdicts=("site-failure",),
        after=(actions.repair_links(), actions.start_store("s1")),
    ),
    Scenario(
        "primary killed and restarted",
        "The primary is killed, the recovery site takes over, and then the old primary is started again. It was never "
        "fenced by an operator. Its commits hang, and the log refuses it.",
        (actions.kill_postgres(),),
        FAIL_OVER,
        verdicts=("service-disruption",),
        after=(actions.start_postgres(), actions.wait(8)),
    ),
    Scenario(
        "disk full at the primary",
        "The file system of pg_wal is full: PostgreSQL panics and cannot start again.",
        (actions.fill_wal_disk("primary/wal"),),
        FAIL_OVER,
        verdicts=("service-disruption",),
        options=("small pg_wal",),
    ),
)
