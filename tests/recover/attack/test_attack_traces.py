"""Which histories count as an attack, and which time is proposed."""

from __future__ import annotations

import random
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from threefold.recover.attack.attack_traces import AttackEvidence, Sign, additions, by_common_clock, find_traces
from threefold.storage.stores.object_version import ObjectVersion

START = datetime(2027, 1, 1, tzinfo=UTC)
MINUTE, HOUR, DAY = 60, 3600, 86400
ATTACK = 10 * DAY
MB = 1 << 20


def at(seconds):
    return START + timedelta(seconds=seconds)


class Life:
    """Ten days of a system: ordinary uploads, a nightly snapshot, and a prune that deletes the previous one."""

    def __init__(self, seed=0, stores=("S1", "S2", "S3")):
        self.stores = {name: {} for name in stores}
        chance = random.Random(seed)
        for key in ("keys/0", "epochs/00000001", "documents/configuration/1"):
            self.add(key, 0)
        for number in range(100):
            self.add(f"files/packs/docs/r{number}", 1 + number, 16 * MB)
        for day in range(10):
            night = day * DAY + 200
            self.add(f"packs/{day}", night, 200 * MB)
            self.add(f"snapshots/{day}", night + 1)
            self.add(f"wal/1/{day}", night + 2, 3 * MB)
            if day:
                self.add(f"prune/{day}.run-now", night + 10)
                self.remove(f"packs/{day - 1}", night + 11)
                self.remove(f"prune/{day}.run-now", night + 12)
            for number in range(200):
                moment = day * DAY + chance.uniform(8 * HOUR, 24 * HOUR - 1)
                self.add(f"files/journal/docs/1/{day}-{number}", moment, int(chance.expovariate(1 / 100_000)))
        self.add("log/1/7", ATTACK - 5)

    def add(self, key, seconds, size=100, on=None):
        for name in on or self.stores:
            self.stores[name].setdefault(key, []).append(ObjectVersion(key, str(seconds), at(seconds), size))

    def remove(self, key, seconds, on=None):
        for name in on or self.stores:
            self.stores[name][key].append(ObjectVersion(key, "marker", at(seconds), is_marker=True))

    def evidence(self, **more):
        return [AttackEvidence(name, list(map(tuple, keys.values())), **more) for name, keys in self.stores.items()]

    def traces(self, **more):
        return find_traces(self.evidence(**more))

    def signs(self):
        return [each.sign for each in self.traces().found]


@pytest.mark.parametrize("seed", range(5))
def test_an_ordinary_life_leaves_no_trace(seed):
    life = Life(seed)
    life.remove("packs/9", ATTACK, on=["S1"])  # a scrub repairs a copy
    life.add("packs/9", ATTACK + 1, on=["S1"])
    life.add("packs/pruned-long-ago", 5, on=["S2"])  # a store was set back
    life.remove("packs/pruned-long-ago", ATTACK, on=["S2"])
    life.add("snapshots/withdrawn", ATTACK)
    life.remove("snapshots/withdrawn", ATTACK + 1)
    life.add("keys/1", ATTACK)  # a new passphrase
    life.remove("keys/0", ATTACK + 1)
    life.add("documents/configuration/2", ATTACK)
    assert life.traces() is None


@pytest.mark.parametrize("key", ["packs/9", "wal/1/9", "files/packs/docs/r3", "epochs/00000001", "log/1/7", "keys/0"])
def test_one_removal_outside_a_prune_on_one_store_is_a_trace(key):
    life = Life()
    life.remove(key, ATTACK, on=["S2"])
    traces = life.traces()
    assert (traces.proposed, traces.damaged, life.signs()) == (at(ATTACK), {"S2"}, [Sign.REMOVED])


@pytest.mark.parametrize("kind", ["keys", "snapshots"])
def test_the_removal_of_all_keys_or_snapshots_does_not_turn_an_earlier_one_into_a_trace(kind):
    life = Life()
    life.add(f"{kind}/own", 2 * DAY)  # an earlier passphrase, or a snapshot that was withdrawn
    life.remove(f"{kind}/own", 2 * DAY + 1)
    for key in [key for key, history in life.stores["S1"].items() if key.startswith(kind) and len(history) == 1]:
        life.remove(key, ATTACK)
    assert life.traces().proposed == at(ATTACK)


def test_a_store_that_was_set_back_may_lose_its_only_snapshot_before_it_is_filled():
    life = Life()
    for day in range(1, 10):
        del life.stores["S2"][f"snapshots/{day}"]
    life.remove("snapshots/0", 9 * DAY + 211, on=["S1", "S3"])  # in the last prune
    life.remove("snapshots/0", ATTACK, on=["S2"])
    assert life.traces() is None


def test_a_forged_delete_intent_explains_no_claim_and_no_entry():
    life = Life()
    life.add("prune/forged.run-now", ATTACK)
    life.remove("log/1/7", ATTACK + 1)
    assert life.traces().proposed == at(ATTACK + 1)


def test_an_object_that_is_replaced_on_two_stores_is_a_trace():
    life = Life()
    life.remove("packs/9", ATTACK, on=["S1"])
    life.add("packs/9", ATTACK + 1, on=["S1", "S3"])
    assert (life.traces().proposed, life.signs()) == (at(ATTACK), [Sign.REPLACED])
    assert life.traces(settled=at(ATTACK + 2)) is None


def test_a_refusal_is_a_trace_without_damage():
    traces = Life().traces(refusals=[(at(ATTACK), 3)])
    assert (traces.proposed, traces.removals, traces.damaged) == (at(ATTACK), (), set())


def test_a_refusal_before_the_removals_is_the_proposal_and_an_expired_one_is_no_trace():
    life = Life()
    refusals = [(at(2 * DAY), 1)]
    assert life.traces(refusals=refusals, complete_since=at(3 * DAY)) is None
    life.remove("packs/9", ATTACK)
    assert life.traces(refusals=refusals).proposed == at(2 * DAY)


def test_the_only_store_that_tells_may_have_had_a_repair():
    life = Life(stores=["S1"])
    life.add("packs/9", ATTACK)
    assert life.traces() is None
    for key in ("wal/1/9", "snapshots/9"):
        life.add(key, ATTACK + 1)
    assert life.signs() == [Sign.REPLACED]


def test_the_refusals_of_the_attack_on_an_earlier_system_are_no_trace():
    assert Life().traces(refusals=[(at(-MINUTE), 3)]) is None


def test_additions_are_shown_but_never_move_the_proposal():
    life = Life()
    life.add("documents/configuration/2", ATTACK - DAY)
    life.add("documents/successions/2", ATTACK - 80 * MINUTE)
    life.add("keys/forged", ATTACK - 1)
    assert (life.traces(), len(additions(life.evidence()))) == (None, 3)
    life.remove("packs/9", ATTACK)
    assert life.signs() == [Sign.SETTINGS_CHANGED, Sign.SUCCESSION_ADDED, Sign.KEY_ADDED, Sign.REMOVED]
    assert life.traces().proposed == at(ATTACK)


def test_many_uploads_are_no_trace_and_do_not_move_the_proposal():
    life = Life()
    for number in range(100):
        life.add(f"files/packs/docs/r-again-{number}", ATTACK - 200 + number, 16 * MB)
    assert life.traces() is None
    life.remove("packs/9", ATTACK, on=["S2"])
    life.remove("packs/9", ATTACK + 5, on=["S1"])
    life.remove("wal/1/9", ATTACK + 7)
    assert (life.traces().proposed, life.traces().removals) == (at(ATTACK), (at(ATTACK), at(ATTACK + 7)))


@pytest.mark.parametrize(
    ("hours_ahead", "of_proposal"),
    [((0, -3, 0), 0), ((0, 3, 0), 0), ((-3, 0), 0), ((0, -3, 5), 0), ((-3, -3, 0), -3), ((-3,), -3)],
)
def test_the_proposal_goes_by_the_clock_of_most_stores(hours_ahead, of_proposal):
    life = Life(stores=[f"S{number}" for number in range(len(hours_ahead))])
    life.remove("packs/9", ATTACK)
    evidence = []
    for store, hours in zip(life.evidence(), hours_ahead, strict=True):
        ahead = timedelta(hours=hours)
        histories = [tuple(replace(each, at=each.at + ahead) for each in history) for history in store.histories]
        evidence.append(replace(store, histories=histories, refusals=[(at(ATTACK + 1) + ahead, 1)], ahead=ahead))
    assert find_traces(by_common_clock(evidence)).proposed == at(ATTACK + of_proposal * HOUR)


def test_empty_stores_have_no_traces():
    assert find_traces([]) is None
    assert find_traces([AttackEvidence("S1", [])]) is None
