"""One server is production through each simulated life, and the same checks detect each deliberate fault."""

from __future__ import annotations

import pytest

from tests.system.simulation.checker import Violation
from tests.system.simulation.production import stories
from tests.system.simulation.production.run import ProductionRun, Story
from tests.system.simulation.protocol_faults import production as faults
from tests.system.simulation.protocol_faults.patching import Patch
from tests.system.simulation.soak import check_seed, command


@pytest.mark.parametrize("story", stories.STORIES)
def test_a_fixed_life_has_one_production(story: Story) -> None:
    ProductionRun(0).execute(story)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(15), range(15, 200)])
def test_a_random_life_has_one_production(seeds: range) -> None:
    for seed in seeds:
        *_, failure = check_seed(("production", seed))
        assert not failure, f"reproduce: {command('production', seed)}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "story", "rule"),
    [
        (faults.leads_for_a_replaced_server, stories.old_machine_is_back, "unasked"),
        (faults.guard_ignores_the_chain, stories.old_machine_is_back, "replaced"),
        (faults.guard_needs_two_stores, stories.one_store_answers, "replaced"),
        (faults.guard_prefers_a_single_store, stories.record_that_lost, "stopped"),
        (faults.revives_the_clones_of_a_chosen_server, stories.old_machine_is_back, "replaced"),
        (faults.takes_every_recovery_for_a_rehearsal, stories.old_machine_is_back, "disaster"),
        (faults.does_not_remember_a_meeting, stories.clone_and_rehearsal, "undisturbed"),
        (faults.leaves_an_unused_choice, stories.clone_and_rehearsal, "undisturbed"),
        (faults.files_agent_compares_only_the_wal, stories.clone_and_rehearsal, "files"),
        (faults.leaves_the_number_to_a_late_record, stories.late_record, "unasked|stopped"),
        (faults.judges_only_before_the_fence, stories.stalled_successor, "unasked"),
        (faults.ignores_the_life_of_production, stories.stalled_successor, "unasked"),
        (faults.adds_a_record_after_a_higher_epoch, stories.stalled_successor, "unasked"),
        (faults.removes_the_mark_of_a_copy_last, stories.interrupted_take_over, "take-over"),
        (faults.does_not_restore_a_lost_mark, stories.lost_marks, "stopped"),
        (faults.relies_on_a_mark_under_patroni, stories.patroni_drops_marks, "stopped"),
    ],
)
def test_fault_is_detected(fault: Patch, story: Story, rule: str) -> None:
    with fault(), pytest.raises(Violation, match=f"^({rule}):"):
        ProductionRun(0).execute(story)
