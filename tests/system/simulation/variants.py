"""Deliberate faults in the protocol, which the checker must detect.

Each variant patches one part of the production code. `VARIANTS` names the patch and the world in which the fault shows.
The unchanged protocol passes the same worlds (test_variants.py).
"""

from __future__ import annotations

from dataclasses import dataclass

from tests.system.simulation.protocol_faults import appender, claims, guard, store_replacement, switching, takeover
from tests.system.simulation.protocol_faults.patching import Patch


@dataclass(frozen=True)
class Variant:
    """``seeds``: how many may be needed to detect it. ``known_seed``: a seed that detects it, which is tried first."""

    fault: Patch
    world: str = "any"
    seeds: int = 150
    known_seed: int = 0


VARIANTS: dict[str, Variant] = {
    "acknowledges after one store": Variant(appender.acknowledges_after_one_store),
    "acknowledges out of order": Variant(appender.acknowledges_out_of_order),
    "counts a copy that waits for its batch": Variant(appender.counts_a_copy_that_waits_for_its_batch, "batching"),
    "counts the store that rests": Variant(appender.counts_the_resting_store, "resting"),
    "counts a short bundle as a copy": Variant(appender.counts_a_short_bundle, "resting", known_seed=43),
    "exceeds the declared window": Variant(appender.exceeds_the_declared_window, "wide", known_seed=4),
    "takes over without the declared window": Variant(takeover.ignores_the_declared_window, "wide", known_seed=4),
    "reads without sealing": Variant(takeover.reads_without_sealing),
    "treats a timeout as absent": Variant(takeover.treats_a_timeout_as_absent, "shaky"),
    "begins a take-over in the trimmed range": Variant(takeover.begins_in_the_trimmed_range),
    "ends the log at an absent slot without reading the segments again": Variant(
        takeover.ends_the_log_at_an_absent_slot, "trimming", seeds=400
    ),
    "reads only one segment": Variant(takeover.reads_one_segment, "trimming"),
    "does not compare the primary again": Variant(takeover.skips_the_second_comparison, "contended"),
    "deletes seals": Variant(claims.deletes_seals),
    "continues after a segment that is on one store": Variant(
        takeover.continues_after_a_segment_on_one_store, "trimming", known_seed=94
    ),
    "writes the next segment before this one is on two stores": Variant(
        appender.writes_segments_ahead, "hasty", seeds=500, known_seed=815
    ),
    "skips epoch numbers": Variant(claims.skips_epoch_numbers, "contended", known_seed=46),
    "deletes claims": Variant(claims.deletes_claims),
    "counts a store that lost its data": Variant(claims.counts_a_store_without_data, "forgetful", known_seed=9),
    "reuses an epoch after a restart": Variant(claims.reuses_an_epoch),
    "reads the end of a lower epoch again": Variant(takeover.reads_a_lower_epoch_again, "contended", known_seed=21),
    "two timelines in one epoch": Variant(takeover.two_timelines_in_one_epoch, "contended"),
    "does not check the active site before slot 0": Variant(switching.skips_the_site_check, "switching", known_seed=46),
    "checks the active site before the claim instead of after it": Variant(
        switching.checks_the_site_before_the_claim, "switching", seeds=400, known_seed=10
    ),
    "promotes before fencing": Variant(switching.promotes_before_fencing, "switching", known_seed=11),
    "promotes an abandoned switch": Variant(
        switching.promotes_an_abandoned_switch, "switching", seeds=500, known_seed=11
    ),
    "bundles unsettled entries": Variant(appender.bundles_unsettled_entries, known_seed=712),
    "adds WAL after the fence is decided": Variant(switching.adds_wal_after_the_decision, "switching", known_seed=25),
    "waits for an entry that is damaged on two stores": Variant(
        appender.waits_for_damaged_entries, "spoiling", known_seed=1
    ),
    "ends the log at a damaged entry before all stores respond": Variant(
        takeover.ends_the_log_at_one_damaged_copy, "spoiling"
    ),
    "the new store votes before it is filled": Variant(store_replacement.votes_before_it_is_filled, "replacing"),
    "fills the new store before the old three are fenced": Variant(
        store_replacement.fills_before_the_old_three_are_fenced, "replacing", known_seed=3
    ),
    "defers entries that one remaining store lacks": Variant(
        store_replacement.defers_entries_that_one_store_lacks, "replacing", known_seed=3
    ),
    "seals on two of the new three": Variant(
        store_replacement.seals_on_two_of_the_new_three, "replacing", known_seed=161
    ),
    "cancels a replacement with any two of the old three": Variant(
        store_replacement.cancels_with_two_of_the_old_three, "replacing", known_seed=47
    ),
    "takes over with old settings": Variant(
        store_replacement.takes_over_with_old_settings, "replacing", seeds=400, known_seed=161
    ),
    "reads with old settings": Variant(store_replacement.reads_with_old_settings, "replacing"),
    "the guard ignores the fence": Variant(guard.ignores_the_fence, "guard", known_seed=3),
    "the guard needs no record of the limit": Variant(guard.needs_no_record_of_the_limit, "guard", known_seed=7),
    "the guard ends a period without the files": Variant(guard.ends_a_period_without_the_files, "guard", known_seed=7),
    "the guard continues a period after a gap": Variant(guard.continues_a_period_after_a_gap, "guard", known_seed=4),
    "the guard leaves a frozen standby its place": Variant(guard.leaves_a_frozen_standby_its_place, "guard"),
    "the guard acts at the first wait": Variant(guard.acts_at_the_first_wait, "guard"),
    "the guard never leaves": Variant(guard.never_leaves, "guard"),
    "the guard holds no reserve": Variant(guard.holds_no_reserve, "guard"),
}
