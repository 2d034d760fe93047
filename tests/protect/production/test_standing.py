"""A server's standing follows from the chain, the log and its own marks."""

from __future__ import annotations

from dataclasses import replace

import pytest

from threefold.protect.production.origin import FIRST_SERVER, RecoveryOrigin
from threefold.protect.production.standing import (
    DescribedServer,
    LogHead,
    ProductionRole,
    cause_of_succession,
    is_chosen,
    is_owed_the_log,
    standing_of,
    unfinished_epochs,
)
from threefold.protect.production.succession import Chain, Succession, SuccessionCause

SYSTEM = 7
FIRST = DescribedServer(SYSTEM, 1)
RECOVERED = DescribedServer(SYSTEM, 2, RecoveryOrigin("new", successions=0, log_end=(0, 100), beacon=(3, 10)))
LOG = LogHead(SYSTEM, timeline=1, epoch=3, end=100, server=FIRST_SERVER)
RECOVERY = Succession(1, SuccessionCause.RECOVERY, SYSTEM, "new", 2, FIRST_SERVER, 1, epoch=4, end=100)
CONTINUATION = Succession(1, SuccessionCause.CONTINUATION, SYSTEM, FIRST_SERVER, 1, FIRST_SERVER, 1, epoch=5, end=100)
FAIL_BACK = Succession(2, SuccessionCause.TAKE_OVER, SYSTEM, FIRST_SERVER, 1, "new", 2, epoch=5, end=200, choice=2)
LOG_AFTER_FAIL_BACK = replace(LOG, part=1, epoch=5)


@pytest.mark.parametrize(
    ("chain", "log", "role"),
    [
        ((), LOG, ProductionRole.CANDIDATE),
        ((), replace(LOG, life=(3, 12)), ProductionRole.CANDIDATE),
        ((CONTINUATION,), LOG, ProductionRole.CANDIDATE),
        ((), replace(LOG, life=(3, 13)), ProductionRole.COPY),
        ((), replace(LOG, end=101), ProductionRole.COPY),
        ((replace(RECOVERY, server="other"),), LOG, ProductionRole.COPY),
        ((RECOVERY,), LOG, ProductionRole.PRODUCTION),
        ((RECOVERY, FAIL_BACK), LOG_AFTER_FAIL_BACK, ProductionRole.REPLACED),
    ],
)
def test_the_role_of_a_recovered_server(chain: Chain, log: LogHead, role: ProductionRole) -> None:
    assert standing_of(RECOVERED, chain, log).role is role


def test_a_succession_replaces_its_predecessor_before_the_log_follows() -> None:
    assert standing_of(replace(FIRST, met_production=True), (RECOVERY,), LOG).by == RECOVERY
    assert is_owed_the_log(RECOVERED, (RECOVERY,), LOG)


def test_a_promotion_deposes_a_primary_but_no_replica() -> None:
    log = replace(LOG, timeline=2)
    assert standing_of(FIRST, (), log).role is ProductionRole.REPLACED
    assert standing_of(replace(FIRST, takes_writes=False), (), log).role is ProductionRole.PRODUCTION


@pytest.mark.parametrize(
    ("server", "log", "role"),
    [
        (replace(FIRST, chosen_for=frozenset({2})), LOG_AFTER_FAIL_BACK, ProductionRole.PRODUCTION),
        (FIRST, replace(LOG_AFTER_FAIL_BACK, continued=True), ProductionRole.PRODUCTION),
        (replace(FIRST, timeline=2), LOG_AFTER_FAIL_BACK, ProductionRole.PRODUCTION),
        (FIRST, LOG_AFTER_FAIL_BACK, ProductionRole.REPLACED),
    ],
    ids=["chosen", "mark lost", "promoted", "earlier clone"],
)
def test_a_fail_back_applies_to_the_chosen_server_only(
    server: DescribedServer, log: LogHead, role: ProductionRole
) -> None:
    assert standing_of(server, (RECOVERY, FAIL_BACK), log).role is role


@pytest.mark.parametrize(
    ("end", "role"), [(100, ProductionRole.REPLACED), (150, ProductionRole.REPLACED), (151, ProductionRole.PRODUCTION)]
)
def test_wal_from_before_a_choice_does_not_identify_the_chosen_server(end: int, role: ProductionRole) -> None:
    log = replace(LOG_AFTER_FAIL_BACK, continued=True, end=end)
    assert standing_of(FIRST, (RECOVERY, replace(FAIL_BACK, server_end=150)), log).role is role


def test_a_server_that_cannot_keep_a_mark_needs_none() -> None:
    assert (
        standing_of(FIRST, (RECOVERY, replace(FAIL_BACK, choice=0)), LOG_AFTER_FAIL_BACK).role
        is ProductionRole.PRODUCTION
    )


@pytest.mark.parametrize("cause", SuccessionCause)
def test_only_a_replacement_ends_a_choice(cause: SuccessionCause) -> None:
    still_chosen = is_chosen(replace(FIRST, chosen_for=frozenset({1})), (replace(RECOVERY, cause=cause),))
    assert still_chosen == (cause in {SuccessionCause.DIVERGENCE, SuccessionCause.CONTINUATION})


def test_a_divergence_is_recorded_once() -> None:
    assert cause_of_succession(FIRST, (CONTINUATION,), LOG, chosen=False, lacks=True) is SuccessionCause.DIVERGENCE
    recorded = (replace(CONTINUATION, cause=SuccessionCause.DIVERGENCE),)
    assert cause_of_succession(FIRST, recorded, LOG, chosen=False, lacks=True) is None


def test_an_epoch_is_finished_by_a_slot_0_or_a_record() -> None:
    assert list(unfinished_epochs((), LOG, 4)) == []
    assert list(unfinished_epochs((), LOG, 6)) == [4, 5]
    assert list(unfinished_epochs((RECOVERY,), LOG, 6)) == [5]
    assert unfinished_epochs((), replace(LOG, skipped=(2,)), 4) == [2]
