"""Deliberate faults in the successions, for the world "production"."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, patch

from tests.system.simulation.production import sites
from tests.system.simulation.protocol_faults.patching import patched
from threefold.protect.files.storing import primary_link
from threefold.protect.guard.knowledge import Knowledge
from threefold.protect.leader.production_gate import ProductionGate
from threefold.protect.production import standing, stored_chain
from threefold.protect.production.standing import ProductionRole, Standing
from threefold.protect.production.succession import completed, next_choice


def leads_for_a_replaced_server() -> Any:
    return patch.object(ProductionGate, "require_production", lambda _: None)


def judges_only_before_the_fence() -> Any:
    def make(judge: Any) -> Any:
        async def judges(*given: Any, after_fence: bool) -> None:
            if not after_fence:
                await judge(*given, after_fence=False)

        return judges

    return patched(ProductionGate, "judge", make)


def leaves_the_number_to_a_late_record() -> Any:
    return patch.object(ProductionGate, "_may_be_overtaken", AsyncMock(return_value=False))


def adds_a_record_after_a_higher_epoch() -> Any:
    return patch.object(ProductionGate, "_settle_last_record", AsyncMock())


def ignores_the_life_of_production() -> Any:
    return patch.object(standing, "_has_production_lived", lambda *_: False)


def takes_every_recovery_for_a_rehearsal() -> Any:
    return patch.object(standing, "_has_production_lived", lambda *_: True)


def revives_the_clones_of_a_chosen_server() -> Any:
    return patch.object(standing, "_replacement_by_twin", lambda *_: None)


def does_not_remember_a_meeting() -> Any:
    return patch.object(ProductionGate, "remember_meeting", AsyncMock())


def removes_the_mark_of_a_copy_last() -> Any:
    forget, keep = ProductionGate._forget_meeting, ProductionGate._keep_last_choice

    async def both(gate: ProductionGate, link: Any) -> None:
        await forget(gate, link)
        await keep(gate, link)

    return patch.multiple(ProductionGate, _forget_meeting=AsyncMock(), _keep_last_choice=both)


def leaves_an_unused_choice() -> Any:
    def make(choose: Any) -> Any:
        return lambda primary, judgement: choose(primary, replace(judgement, is_led=False))

    return patched(sites, "choose_as_production", make)


def does_not_restore_a_lost_mark() -> Any:
    return patch.object(ProductionGate, "_keep_last_choice", AsyncMock())


def relies_on_a_mark_under_patroni() -> Any:
    async def choice(gate: ProductionGate, _link: Any) -> int:
        return next_choice(gate._chain)

    return patch.object(ProductionGate, "_lasting_choice", choice)


def guard_ignores_the_chain() -> Any:
    return patch.object(Knowledge, "standing", lambda *_: Standing(ProductionRole.PRODUCTION))


def guard_needs_two_stores() -> Any:
    return patch.object(stored_chain, "records_on", AsyncMock(return_value=[]))


def guard_prefers_a_single_store() -> Any:
    return patch.object(Knowledge, "successions", property(lambda known: completed((), (*known.chain, *known.heard))))


def files_agent_compares_only_the_wal() -> Any:
    return patch.object(primary_link, "leads_for", lambda *_: True)
