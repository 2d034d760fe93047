"""Reading a beacon: damaged copies are ignored, and a store without an answer does not count as a store without one."""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import product
from operator import attrgetter

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.waiting import delay
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import NONCE_BYTES, Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.parsing.json_records import reader_of
from threefold.storage.stores.beacons import Beacon, BeaconCopies, Certainty, list_beacons
from threefold.storage.stores.store import ABSENT, Gone, Unknown, Unreadable


@dataclass(frozen=True)
class Beat:
    number: int


KEY = "beacons/agent-office"
KEYRING = Keyring(bytes(range(32)))
BEACON = Beacon(KEY, DocumentFormat("beacon"), reader_of(Beat), order=attrgetter("number"))
NONCE = bytes(NONCE_BYTES)
# By letter: an intact copy, none, a copy under another master key, a damaged one, an unreadable one, and an error.
# A store with "-" has not answered in time.
ANSWERS = {
    "C": BEACON.encode(Beat(7), KEYRING, NONCE),
    "0": ABSENT,
    "K": BEACON.encode(Beat(8), Keyring(bytes(32)), NONCE),
    "D": b"damaged",
    "U": Unreadable("a bad block"),
    "E": Unknown("connection refused"),
}


class SlowStore(MemoryStore):
    """A memory store whose reads take two seconds."""

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        await delay(2)
        return await super().read(key, start=start, length=length)


def copies_of(letters: str, certainty: Certainty) -> BeaconCopies[Beat]:
    answers = {f"S{place}": ANSWERS[letter] for place, letter in enumerate(letters) if letter != "-"}
    return replace(BEACON, certainty=certainty).copies_in(answers, KEYRING, len(letters))


async def test_the_newest_valid_copy_is_found() -> None:
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    for name, body in {"S1": ANSWERS["C"], "S2": BEACON.encode(Beat(9), KEYRING, NONCE), "S3": b"damaged"}.items():
        await stores[name].write(KEY, body)
    copies = await BEACON.read(stores, KEYRING)
    assert (copies.by_store, copies.absent, copies.unknown_keys) == ({"S1": Beat(7), "S2": Beat(9)}, 0, [])
    assert copies.newest == Beat(9)


async def test_only_a_definite_answer_counts_as_absent() -> None:
    stores = {"S1": MemoryStore("S1"), "S2": SlowStore("S2"), "S3": MemoryStore("S3")}
    await stores["S3"].write(KEY, ANSWERS["K"])
    copies = await replace(BEACON, timeout_s=0.1).read(stores, KEYRING)
    assert (copies.by_store, copies.absent, len(copies.unknown_keys)) == ({}, 1, 1)
    assert copies.newest is None


async def test_a_written_beacon_is_listed() -> None:
    stores, clock = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}, SystemClock()
    assert await BEACON.write(stores, Beat(1), KEYRING, clock) == dict.fromkeys(stores)
    assert await BEACON.publish(stores, Beat(2), KEYRING, clock)
    assert not await replace(BEACON, key="beacons/leader").publish({"S1": stores["S1"]}, Beat(1), KEYRING, clock)
    assert await list_beacons(stores, "beacons/agent-") == [KEY]
    assert await BEACON.write({}, Beat(1), KEYRING, clock) == {}


@pytest.mark.parametrize(
    ("answers", "known_for"),
    [
        ("CC-", "USUAL ONE_COPY ANY_ANSWERS INTACT_ONLY INTACT_OR_LAST INTACT_OR_DAMAGED"),
        ("C0E", "USUAL ONE_COPY ANY_ANSWERS INTACT_ONLY INTACT_OR_LAST INTACT_OR_DAMAGED"),
        ("00-", "USUAL ONE_COPY ANY_ANSWERS INTACT_ONLY INTACT_OR_LAST INTACT_OR_DAMAGED"),
        ("C--", "ONE_COPY"),
        ("0--", ""),
        ("0EE", ""),
        ("0U-", ""),
        ("0D-", "ANY_ANSWERS"),
        ("CD-", "ONE_COPY ANY_ANSWERS"),
        ("0K-", "USUAL ANY_ANSWERS"),
        ("KKK", "USUAL ANY_ANSWERS INTACT_OR_LAST"),
        ("0DD", "USUAL ANY_ANSWERS INTACT_OR_LAST INTACT_OR_DAMAGED"),
        ("0DU", "ANY_ANSWERS INTACT_OR_LAST"),
        ("UUU", "INTACT_OR_LAST"),
        ("0", "ANY_ANSWERS INTACT_OR_LAST INTACT_OR_DAMAGED"),
        ("-", ""),
    ],
)
def test_which_answers_make_a_beacon_known(answers: str, known_for: str) -> None:
    assert [each.name for each in Certainty if copies_of(answers, each).is_known] == known_for.split()


@pytest.mark.parametrize("certainty", Certainty)
def test_no_rule_finds_a_beacon_absent_while_two_stores_may_have_it(certainty: Certainty) -> None:
    for letters in map("".join, product("C0KDUE-", repeat=3)):
        copies = copies_of(letters, certainty)
        if copies.is_known and copies.newest is None:
            assert letters.count("-") + letters.count("E") < 2, letters
