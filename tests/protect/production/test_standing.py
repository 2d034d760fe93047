"""A server's standing follows from the chain, the log and its own marks."""

from __future__ import annotations

from dataclasses import replace

import pytest

from threefold.protect.production.origin import FIRST_SERVER, Origin
from threefold.protect.production.standing import (
    LogHead,
    Role,
    Server,
    cause_of_succession,
    is_chosen,
    is_owed_the_log,
    standing_of,
    unfinished_epochs,
)
from threefold.protect.production.succession import Cause, Chain, Succession

SYSTEM = 7
FIRST = Server(SYSTEM, 1)
RECOVERED = Server(SYSTEM, 2, Origin("new", successions=0, log_end=(0, 100), beacon=(3, 10)))
LOG = LogHead(SYSTEM, timeline=1, epoch=3, end=100, server=FIRST_SERVER)
RECOVERY = Succession(1, Cause.RECOVERY, SYSTEM, "new", 2, FIRST_SERVER, 1, epoch=4, end=100)
CONTINUATION = Succession(1, Cause.CONTINUATION, SYSTEM, FIRST_SERVER, 1, FIRST_SERVER, 1, epoch=5, end=100)
FAIL_BACK = Succession(2, Cause.TAKE_OVER, SYSTEM, FIRST_SERVER, 1, "new", 2, epoch=5, end=200, choice=2)
LOG_AFTER_FAIL_BACK = replace(LOG, part=1, epoch=5)


@pytest.mark.parametrize(
    ("chain", "log", "role"),
    [
        ((), LOG, Role.CANDIDATE),
        ((), replace(LOG, life=(3, 12)), Role.CANDIDATE),
        ((CONTINUATION,), LOG, Role.CANDIDATE),
        ((), replace(LOG, life=(3, 13)), Role.COPY),
        ((), replace(LOG, end=101), Role.COPY),
        ((replace(RECOVERY, server="other"),), LOG, Role.COPY),
        ((RECOVERY,), LOG, Role.PRODUCTION),
        ((RECOVERY, FAIL_BACK), LOG_AFTER_FAIL_BACK, Role.REPLACED),
    ],
)
def test_the_role_of_a_recovered_server(chain: Chain, log: LogHead, role: Role) -> None:
    assert standing_of(RECOVERED, chain, log).role is role


def test_a_succession_replaces_its_predecessor_before_the_log_follows() -> None:
    assert standing_of(replace(FIRST, met_production=True), (RECOVERY,), LOG).by == RECOVERY
    assert is_owed_the_log(RECOVERED, (RECOVERY,), LOG)


def test_a_promotion_deposes_a_primary_but_no_replica() -> None:
    log = replace(LOG, timeline=2)
    assert standing_of(FIRST, (), log).role is Role.REPLACED
    assert standing_of(replace(FIRST, takes_writes=False), (), log).role is Role.PRODUCTION


@pytest.mark.parametrize(
    ("server", "log", "role"),
    [
        (replace(FIRST, chosen_for=frozenset({2})), LOG_AFTER_FAIL_BACK, Role.PRODUCTION),
        (FIRST, replace(LOG_AFTER_FAIL_BACK, continued=True), Role.PRODUCTION),
        (replace(FIRST, timeline=2), LOG_AFTER_FAIL_BACK, Role.PRODUCTION),
        (FIRST, LOG_AFTER_FAIL_BACK, Role.REPLACED),
    ],
    ids=["chosen", "mark lost", "promoted", "earlier clone"],
)
def test_a_fail_back_applies_to_the_chosen_server_only(server: Server, log: LogHead, role: Role) -> None:
    assert standing_of(server, (RECOVERY, FAIL_BACK), log).role is role


@pytest.mark.parametrize(("end", "role"), [(100, Role.REPLACED), (150, Role.REPLACED), (151, Role.PRODUCTION)])
def test_wal_from_before_a_choice_does_not_identify_the_chosen_server(end: int, role: Role) -> None:
    log = replace(LOG_AFTER_FAIL_BACK, continued=True, end=end)
    assert standing_of(FIRST, (RECOVERY, replace(FAIL_BACK, server_end=150)), log).role is role


def test_a_server_that_cannot_keep_a_mark_needs_none() -> None:
    assert standing_of(FIRST, (RECOVERY, replace(FAIL_BACK, choice=0)), LOG_AFTER_FAIL_BACK).role is Role.PRODUCTION


@pytest.mark.parametrize("cause", Cause)
def test_only_a_replacement_ends_a_choice(cause: Cause) -> None:
    still_chosen = is_chosen(replace(FIRST, chosen_for=frozenset({1})), (replace(RECOVERY, cause=cause),))
    assert still_chosen == (cause in {Cause.DIVERGENCE, Cause.CONTINUATION})


def test_a_divergence_is_recorded_once() -> None:
    assert cause_of_succession(FIRST, (CONTINUATION,), LOG, chosen=False, lacks=True) is Cause.DIVERGENCE
    recorded = (replace(CONTINUATION, cause=Cause.DIVERGENCE),)
    assert cause_of_succession(FIRST, recorded, LOG, chosen=False, lacks=True) is None


def test_an_epoch_is_finished_by_a_slot_0_or_a_record() -> None:
    assert list(unfinished_epochs((), LOG, 4)) == []
    assert list(unfinished_epochs((), LOG, 6)) == [4, 5]
    assert list(unfinished_epochs((RECOVERY,), LOG, 6)) == [5]
    assert unfinished_epochs((), replace(LOG, skipped=(2,)), 4) == [2]
