"""Prune deletes the documents with the primary's settings that no stored snapshot needs (invariant 5)."""

from __future__ import annotations

from datetime import timedelta

from hypothesis import given
from hypothesis import strategies as st

from tests.support.storage.pruning import DAY, T0, history, prune
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES, keys_of
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.timeline import parse_history
from threefold.recover.plan.targets import Immediate, Latest, Time
from threefold.recover.server_settings.recorded_settings import in_force
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.quorum.log_parts import line_of
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.server_record import DOCUMENT_KIND, DocumentName
from threefold.upkeep.prune.replay_needs import unneeded_settings


def _name(at: int, *, timeline: int = 1, part: int = 0, minute: int | None = None) -> DocumentName:
    return DocumentName(line_of(part, timeline), Lsn(at), T0 + timedelta(minutes=at if minute is None else minute))


def _snapshot(at: int, *, timeline: int = 1, part: int = 0) -> Summary:
    started, stopped = T0 + timedelta(minutes=at), T0 + timedelta(minutes=at + 1)
    return Summary(f"s{at}", "", 7, 18, 4096, timeline, Lsn(at), Lsn(at + 1), started, stopped, 0, 0, part=part)


def _key(name: DocumentName) -> str:
    return f"documents/settings/{name}"


def _kept(names: list[DocumentName], *snapshots: Summary, newest_part: int = 0) -> list[DocumentName]:
    unneeded = unneeded_settings({_key(name): NAMES for name in names}, snapshots, newest_part)
    return [name for name in names if _key(name) not in unneeded]


@given(
    st.lists(st.tuples(st.integers(1, 30), st.integers(1, 30)), max_size=8),
    st.lists(st.integers(1, 30), min_size=1, max_size=3),
)
def test_every_target_of_a_snapshot_finds_the_same_document(reloads: list[tuple[int, int]], starts: list[int]) -> None:
    """LSNs and times are independent here: the primary's clock may have been set."""
    names, line = [_name(lsn, minute=minute) for lsn, minute in reloads], parse_history(1, None)
    kept = _kept(names, *map(_snapshot, starts))
    for end in range(min(starts) + 1, 33):
        for target in (Latest(), Immediate(), Time(T0 + timedelta(minutes=end))):
            assert in_force(kept, line, target, Lsn(end), None) == in_force(names, line, target, Lsn(end), None)


def test_the_document_in_force_at_the_oldest_snapshot_stays_with_all_later_ones() -> None:
    names = [_name(at) for at in (1, 2, 3, 11, 21)]
    assert _kept(names, _snapshot(10), _snapshot(20)) == names[2:]


def test_a_document_of_an_abandoned_timeline_replaces_none() -> None:
    names = [_name(1), _name(8), _name(12, timeline=2)]  # timeline 2 began at 5
    assert _kept(names, _snapshot(10, timeline=2)) == names
    assert _kept(names, _snapshot(20, timeline=2)) == names[2:]


def test_each_part_of_the_log_keeps_its_own() -> None:
    names = [_name(at, part=part) for part in range(3) for at in (1, 2)]
    assert _kept(names, _snapshot(10, part=1), newest_part=2) == names[3:]
    assert _kept(names[:2], _snapshot(10, part=1), newest_part=1) == names[1:2]


def test_a_single_copy_replaces_none_and_other_documents_stay() -> None:
    listed = {_key(_name(1)): NAMES, _key(_name(2)): NAMES[:1], "documents/settings/x": NAMES, "documents/a/1": NAMES}
    assert unneeded_settings(listed, [_snapshot(10)], 0) == set()


async def test_prune_deletes_them_after_the_snapshots_that_needed_them() -> None:
    system = await history()
    documents = StoredDocuments(system.stores, KEYRING, CLOCK, DOCUMENT_KIND)
    names = [DocumentName(1, each.start, min(each.started, each.stopped)) for each in system.snapshots]
    for name in names:
        await documents.put(str(name), b"{}")
    for day in (8, 9, 10):
        await prune(system, T0 + day * DAY)
        assert len(await documents.names()) == len(names)
    report = await prune(system, T0 + 11 * DAY)
    assert (len(report.kept), report.deleted) == (len(names) - 5, dict.fromkeys(NAMES, 5))
    assert sorted(set(keys_of(system.stores, "documents/"))) == [_key(name) for name in names[5:]]
