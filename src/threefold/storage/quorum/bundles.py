"""Bundles: copies of many small entries in one object, so that a reader needs fewer requests. Pure.

A segment is complete after 16 MiB of WAL. A quiet database may need a day and tens of thousands of entries for that,
and a take-over would read each entry from two stores. So the leader also writes every `BUNDLE_SLOTS` settled entries,
unchanged, into one object on each store:

    bundles/{epoch}/{slot // BUNDLE_SLOTS}     kind BUNDLE, payload: for each entry its length and its stored bytes

The next leader writes the last bundle of a finished epoch, which is shorter. Without it, each change of the leader
would add up to `BUNDLE_SLOTS` reads to the following ones. It has that leader's key. Older builds treat it as a damaged
copy and read the slots; they do not trim it.

A bundle is an optimisation; the log is complete without it. A reader verifies each entry in it as if it came from its
slot. The encryption of the bundle proves that a leader wrote it, and so that the entries are settled. If a bundle is
missing or damaged, the reader reads the slots. Large entries are not bundled: their size, not the number of requests,
determines the cost of reading them.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

from threefold.kernel.errors import Damaged
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.objects import Header, LogObject, ObjectKind
from threefold.storage.quorum.requests import Answer, Answers, FanOut, Procedure, Read
from threefold.storage.quorum.slot_view import Scope, decode_answer
from threefold.storage.stores.store import ABSENT

# The maximum size of a bundle. Above it, reading the slots is as fast, and a further copy of the bytes costs more.
BUNDLE_BYTES: Final = 1024 * 1024
_LENGTH: Final = struct.Struct(">I")

Bundle = tuple[int, int, bytes]  # epoch, number and payload


def slots_of(number: int, bundle_slots: int) -> range:
    """Return the slots that the bundle with this number holds.

    With 256 slots to a bundle, bundle 0 holds slots 1 to 255, and bundle 1 holds 256 to 511. Slot 0 is in no bundle,
    because every reader starts with it.
    """
    return range(max(number * bundle_slots, 1), (number + 1) * bundle_slots)


class Bundler:
    """Collects the settled entries of an epoch, and returns each bundle when it is complete."""

    def __init__(self, bundle_slots: int) -> None:
        """Start with no entries. ``bundle_slots`` is the number of log slots that one bundle covers."""
        self._bundle_slots = bundle_slots
        self._bodies: list[bytes] = []
        self._bytes = 0

    def feed(self, slot: int, body: bytes) -> tuple[int, bytes] | None:
        """Add the next settled entry. Return a bundle's number and payload if it is complete now and small enough."""
        self._bytes += len(body) + _LENGTH.size
        if self._bytes <= BUNDLE_BYTES:
            self._bodies.append(body)
        if (slot + 1) % self._bundle_slots:
            return None
        number = slot // self._bundle_slots
        whole = len(self._bodies) == len(slots_of(number, self._bundle_slots))
        payload = joined(self._bodies) if whole else b""
        self._bodies = []
        self._bytes = 0
        return (number, payload) if whole else None


def last_bundle(settled: Sequence[LogObject], bundle_slots: int) -> Bundle | None:
    """Return the incomplete last bundle of a finished epoch, which the next leader writes.

    The epoch is the last one that has entries in ``settled``, and a settled slot 0 of a later epoch must have ended it.
    Returns None if the epoch ended with a full bundle, if ``settled`` lacks the bundle's first entries, or if the
    bundle would be too large.
    """
    entries = [each for each in settled if each.header.slot]
    if not entries:
        return None
    epoch, last = entries[-1].position
    slots = slots_of(last // bundle_slots, bundle_slots)
    count = last + 1 - slots.start
    entries = entries[-count:]
    if last == slots[-1] or entries[0].position != (epoch, slots.start):
        return None
    bodies = [each.body for each in entries]
    small = sum(len(each) + _LENGTH.size for each in bodies) <= BUNDLE_BYTES
    return (epoch, last // bundle_slots, joined(bodies)) if small else None


def joined(bodies: Sequence[bytes]) -> bytes:
    """Return the payload of a bundle: the stored bytes of each entry, after their length."""
    return b"".join(_LENGTH.pack(len(each)) + each for each in bodies)


def header(scope: Scope, epoch: int, number: int) -> Header:
    """Return the header for a bundle. Its slot field holds the bundle's number, or a short one's first slot."""
    return Header(ObjectKind.BUNDLE, epoch, number, scope.writer)


def key_of_bundle(bundle: LogObject, *, is_short: bool) -> str:
    """Return the key under which a bundle belongs. Raises Damaged."""
    epoch, number = bundle.position
    if is_short:
        return object_keys.short_bundle_key(epoch, range(number, number + len(_split(bundle.payload))))
    return object_keys.bundle_key(epoch, number)


def read_bundles(scope: Scope, epoch: int, numbers: Sequence[int]) -> Procedure[dict[int, list[LogObject]]]:
    """Read bundles of an epoch from all stores, and return the entries of each bundle by its number.

    A bundle that no store has undamaged is left out. After a damaged copy, the other stores' answers are awaited.
    """
    requests = tuple(Read(store, object_keys.bundle_key(epoch, number)) for number in numbers for store in scope.stores)
    width = len(scope.stores)
    found: dict[int, list[LogObject]] = {}
    absent = dict.fromkeys(numbers, 0)
    judged: set[int] = set()

    def decided(answers: Answers) -> bool:
        """Decode the new answers, and decide whether each bundle was found or is absent on enough stores."""
        for place in answers.keys() - judged:  # called after each answer: decode each bundle only once
            judged.add(place)
            number = numbers[place // width]
            if answers[place] is ABSENT:
                absent[number] += 1
            if number in found:
                continue
            slots = slots_of(number, scope.bundle_slots)
            if entries := entries_in(scope, epoch, number, slots, answers[place]):
                found[number] = entries
        return all(number in found or absent[number] >= scope.decisive for number in numbers)

    answers: Answers = yield FanOut(requests, decided)
    decided(answers)  # the last answers may not have been decoded yet
    return found


def entries_in(scope: Scope, epoch: int, number: int, slots: range, answer: Answer) -> list[LogObject]:
    """Return the verified entries in one store's copy of a bundle; none if the copy is damaged or another object.

    They are those of ``slots``, or the first of them.
    """
    bundle = decode_answer(scope.codec, answer)
    if bundle is None or bundle.header.kind is not ObjectKind.BUNDLE or bundle.position != (epoch, number):
        return []
    try:
        entries = [scope.codec.open(body) for body in _split(bundle.payload)]
    except Damaged:
        return []
    positions = [(epoch, slot) for slot in slots[: len(entries)]]
    are_in_place = [each.position for each in entries] == positions
    are_entries = all(each.header.kind is ObjectKind.ENTRY for each in entries)
    return entries if are_in_place and are_entries else []


def _split(payload: bytes) -> list[bytes]:
    """Split the payload of a bundle into the stored bytes of its entries. Raises Damaged."""
    bodies = []
    place = 0
    while place < len(payload):
        if len(payload) - place < _LENGTH.size:
            raise Damaged("a bundle ends within a length")
        (length,) = _LENGTH.unpack_from(payload, place)
        place += _LENGTH.size
        bodies.append(payload[place : place + length])
        place += length
    return bodies
