"""What `threefold verify` says about a log that has continued in a new part, after a gap in the WAL."""

from tests.support.storage.stored_data import CLOCK, KEYRING, SEGMENT, EpochWriter, create_stored_data
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.recover.plan.recovery_log import open_quorum_log
from threefold.recover.verify_stored import verify_stored
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.history_files import seal_history
from threefold.storage.quorum.leader_change import fence
from threefold.storage.quorum.log_parts import line_of
from threefold.storage.quorum.object_keys import timeline_key
from threefold.storage.quorum.start import opening_of_part, start


async def _verified(system):
    log = await open_quorum_log(system.stores, KEYRING, CLOCK, print)
    return await verify_stored(system.vault(), log, NoProgress(), deep=False)


async def test_the_newest_part_is_not_restorable_without_a_snapshot() -> None:
    system = await create_stored_data()
    assert (await _verified(system)).restorable
    driver, scope, line = Driver(system.stores, CLOCK), EpochWriter(system.stores).scope, line_of(1, 1)
    for store in system.stores.values():
        await store.create(timeline_key(line), seal_history(KEYRING, line, b""))
    epoch, found = await driver.run(fence(scope))
    opening = opening_of_part(found, epoch, line, Lsn(100 * SEGMENT), ended=CLOCK.now().isoformat(), reason="gap")
    await driver.run(start(scope, epoch, opening))
    report = await _verified(system)
    assert not report.restorable
    assert [each.text.partition(",")[0] for each in report.problems] == ["the newest part of the log has no snapshot"]
