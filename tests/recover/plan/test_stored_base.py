"""Whether a planned recovery lets the protection continue from its snapshot."""

from dataclasses import replace

from tests.support.storage.replay_inputs import MB16, Extent, snapshot_at
from threefold.kernel.lsn import Lsn
from threefold.recover.plan.replay_plan import choose
from threefold.recover.plan.stored_base import StoredBase, expected_base
from threefold.recover.plan.targets import Immediate, Latest, Position


def test_only_a_recovery_of_the_whole_newest_log_inherits_its_snapshot() -> None:
    log, snapshots = Extent(), [snapshot_at(10.25)]
    latest = choose(snapshots, log, Latest())
    assert expected_base(latest, log) is StoredBase.INHERITED
    assert expected_base(latest, log, rebuilds_indexes=True) is StoredBase.MISSING
    assert expected_base(latest, replace(log, part=1)) is StoredBase.MISSING
    for earlier in (Immediate(), Position(Lsn(20 * MB16))):
        assert expected_base(choose(snapshots, log, earlier), log) is StoredBase.MISSING
