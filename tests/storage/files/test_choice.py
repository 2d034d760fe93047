"""The rule for one path. The target's last commit ends at position 100, at second 1000."""

import random
from dataclasses import replace

import pytest

from threefold.storage.files.choice import (
    Branch,
    Chooser,
    Chosen,
    Horizon,
    Moment,
    RecoveryGap,
    RecoveryRecord,
    VersionRetention,
    Why,
    as_tree,
    new_branch,
)
from threefold.storage.files.file_version import Kind, Version, time_of
from threefold.storage.quorum.log_parts import line_of

BRANCHES = {1: Branch(1, 1, 0, 0, 0)}
TARGET = Moment(0, 1, (), 100, 100, time_of(1000 * 10**6), time_of(1000 * 10**6))


def version(content, after, second, *, before=None, watched=True):
    kind = Kind.FILE if content else Kind.DELETED
    origin = {"run": 1, "line": 1, "after": after, "before": before or after, "changed_us": second * 10**6}
    return Version(b"path", data=content, kind=kind, watched=watched, **origin)


OLD = version(b"old", 10, 10)


@pytest.mark.parametrize(
    ("versions", "expected"),
    [
        ([OLD, version(b"new", 99, 5000)], (b"new", Why.CURRENT)),  # positions decide, whatever the clock says
        ([OLD, version(b"new", 100, 1001)], (b"old", Why.CURRENT)),
        ([OLD, version(b"new", 100, 1000)], (b"old", Why.CURRENT)),  # the agent's clock is a little behind
        ([OLD, version(b"new", 10, 5000, before=500, watched=False)], (b"old", Why.CURRENT)),
        ([OLD, version(b"new", 10, 900, before=500, watched=False)], (b"new", Why.CURRENT)),
        ([version(b"new", 10, 5000, before=500, watched=False)], (b"new", Why.APPEARED_SHORTLY_AFTER)),
        ([version(b"late", 150, 1059)], (b"late", Why.APPEARED_SHORTLY_AFTER)),
        ([version(b"late", 150, 1061)], None),
        ([OLD, version(b"", 90, 941)], (b"old", Why.DELETED_SHORTLY_BEFORE)),
        ([OLD, version(b"", 90, 939)], None),
    ],
)
def test_an_earlier_target(versions, expected):
    chosen = Chooser(BRANCHES, TARGET).choose(versions)
    assert (chosen and (chosen.version.data, chosen.why)) == expected


def test_the_end_of_the_log_has_later_changes_but_no_deletion_after_its_last_commit():
    chooser = Chooser(BRANCHES, replace(TARGET, at=None))
    assert chooser.choose([OLD, new := version(b"new", 100, 9000)]) == (new, Why.CHANGED_AFTER_LAST_COMMIT)
    assert chooser.choose([OLD, version(b"", 100, 9000)]) == (OLD, Why.DELETED_SHORTLY_BEFORE)


@pytest.mark.parametrize("agent_ran", [False, True])
def test_a_new_part_inherits_nothing_from_after_its_fork(agent_ran):
    line = line_of(1, 2)
    branches = BRANCHES | ({line: Branch(line, 2, 1, 100, 0)} if agent_ran else {})
    chooser = Chooser(branches, replace(TARGET, part=1, timeline=2, forks=((1, 100),), end=300, committed=300, at=None))
    for abandoned in (version(b"bad", 100, 1001), version(b"bad", 10, 1001, before=500, watched=False)):
        assert chooser.choose([OLD, abandoned]).version == OLD
    assert chooser.choose([version(b"bad", 400, 1001)]) is None


def test_nothing_is_chosen_below_a_link():
    kinds = {b"": Kind.FOLDER, b"a": Kind.LINK, b"a/extra": Kind.FILE, b"ab": Kind.FILE}
    chosen = as_tree(Chosen(Version(path, kind=kind), Why.CURRENT) for path, kind in kinds.items())
    assert [each.version.path for each in chosen] == [b"", b"a", b"ab"]


def recovered(part, second):
    """The end of a server's log, which was recovered to TARGET at this second."""
    return Moment(part, 2, ((1, 100),), recoveries=(RecoveryRecord(str(second), 2, time_of(second * 10**6), TARGET),))


@pytest.mark.parametrize("agent_ran", [False, True])
@pytest.mark.parametrize(
    "versions",
    [
        [OLD, version(b"damaged", 100, 1001)],
        [OLD, version(b"", 100, 1001)],
        [OLD, version(b"", 90, 941)],
        [OLD, version(b"", 20, 20), version(b"late", 150, 1059)],
        [version(b"too late", 100, 1061)],
    ],
)
def test_a_recovered_server_has_exactly_what_its_recovery_gave(versions, agent_ran):
    moment = recovered(0, 2000)
    branches = BRANCHES | ({2: new_branch(BRANCHES, moment, 2)} if agent_ran else {})
    given = Chooser(BRANCHES, TARGET).choose(versions)
    pruned = (
        VersionRetention(branches, Horizon(2, 9000, time_of(9000 * 10**6))).kept(versions) if agent_ran else versions
    )
    for kept in (versions, pruned):
        found = Chooser(branches, replace(moment, end=120, committed=120)).choose(kept)
        assert (found and found.version.data) == (given and given.version.data)


@pytest.mark.parametrize("agent_ran", [False, True])
@pytest.mark.parametrize("target", [TARGET, replace(TARGET, at=None)])
@pytest.mark.parametrize(
    ("written", "recovered_s", "is_inherited"),
    [
        (version(b"late", 100, 1030), 1020, False),
        (version(b"late", 90, 1030, before=150, watched=False), 1020, False),  # the scan after a reboot
        (version(b"late", 100, 1010), 1020, True),
        (version(b"needed", 90, 1030), 1020, True),
        (version(b"late", 100, 1030), 900, True),  # the new machine's clock is wrong
    ],
)
def test_a_recovered_server_inherits_nothing_that_the_old_one_wrote_after_the_recovery(
    written, recovered_s, is_inherited, target, agent_ran
):
    moment = Moment(1, 2, ((1, 100),), recoveries=(RecoveryRecord("b", 2, time_of(recovered_s * 10**6), target),))
    branches = BRANCHES | ({moment.line: new_branch(BRANCHES, moment, 2)} if agent_ran else {})
    lineage = Chooser(branches, moment).lineage
    assert bool(lineage.visible([written])) is is_inherited
    origin = written.run, written.line, written.after, written.before, written.watched
    assert is_inherited or not lineage.surely_inherits(*origin)


def test_two_recoveries_with_one_timeline_number_stay_apart():
    branches = dict(BRANCHES)
    for run, moment in enumerate([recovered(1, 2000), recovered(2, 3000), recovered(3, 2000)], 2):
        branches[moment.line] = new_branch(branches, moment, run)
    assert [each.parent for each in branches.values()] == [0, 1, 1, line_of(1, 2)]


def test_a_gap_changes_no_choice_before_or_after_it():
    def at(number):
        return time_of(number * 10**6)

    gap = RecoveryGap(1, 200, at(200), 800, at(800), frozenset({1}))
    retention = VersionRetention(BRANCHES, Horizon(1, 0, at(0), (gap,)))
    choosers = [Chooser(BRANCHES, Moment(0, 1, (), end, end, at(end), at(end))) for end in (100, 200, 800, 830, 1000)]
    chance, dropped = random.Random(1), 0
    for _ in range(1000):
        versions = [OLD]
        for after in sorted(chance.sample(range(110, 1000), 8)):
            late = chance.choice([0, 0, 0, 150])  # a scan finds a change long after its position
            content = chance.choice([b"", b"%d" % after])
            second = after + late + chance.choice([0, 0, -100, 100])
            versions.append(version(content, after, second, before=after + late, watched=not late))
        kept = retention.kept(versions)
        dropped += len(versions) - len(kept)
        assert [each.choose(kept) for each in choosers] == [each.choose(versions) for each in choosers]
    assert dropped > 1000
