"""The auditor of a simulated run: it records every acknowledgement and verifies the log against it.

1 Durable: any later reader finds everything that was acknowledged on a timeline, up to its last whole record. This
  holds if one store at a time loses its data (and is filled before the next one does), or if one copy of an object is
  damaged. A reader uses two members that respond. After damage, two stores may be too few *to decide*: the reader must
  then keep waiting instead of returning a wrong result.
2 One history: the bytes read of a timeline are the bytes that were written to it. If slot 0s on a quorum describe the
  same epoch, they agree.
3 Fenced: once slot 0 of an epoch was on two stores, a lower epoch acknowledges only what the log of that epoch
  contains. (A leader may process a reply late; the new epoch had then adopted the entry that it confirms.)
4 Live: checked by final_checks.py.
5 Clean: a claim is never deleted, and a seal only if segments on two stores cover its slot. Check 1 shows that no
  needed object is deleted.
6 One site: once a switch has promoted a standby at the fixed end of the log, nothing beyond this end is acknowledged
  for an earlier active site. The promoted primary continues the log: every reader finds the same end.
7 One membership: at the end, any two stores of an earlier membership show that another one is in force
  (store_replacement.py). Checks 1, 2 and 3 show that a replacement loses nothing.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import TYPE_CHECKING, Any

from tests.system.simulation.wal import ORIGIN, Timeline
from tests.system.simulation.world import STORES
from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.builder import effective_wal
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.history import decode_start, membership_of
from threefold.storage.quorum.log_walk import LogState
from threefold.storage.quorum.objects import SEAL_BYTES, Codec, Header, ObjectKind
from threefold.storage.quorum.requests import Create, Delete, FanOut, Pause, Read, Request
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.stores.store import CreateResult

if TYPE_CHECKING:
    from tests.system.simulation.leader import Client, Leader
    from tests.system.simulation.world import SimStore, World


class Violation(AssertionError):
    """The log broke an invariant."""


class Checker:
    """Checks one run."""

    def __init__(self, world: World, codec: Codec) -> None:
        self.world = world
        self.codec = codec
        self.acks = 0
        self.settled_reading = False  # set at the end, when all stores respond
        self._acked: dict[Timeline, int] = {}
        self._owners: dict[int, str] = {}
        self._timelines: dict[int, Timeline] = {}  # by epoch
        self._slot_zero_on: dict[int, set[str]] = {}
        self._ends: dict[int, tuple[int, int]] = {}  # by epoch: last slot and end, according to slot 0s on a quorum
        self._newest: tuple[int, Header] | None = None  # the highest epoch whose slot 0 was on two stores
        self.switches = 0
        self._switched: tuple[int, Timeline] | None = None  # the newest promoted switch, and the promoted timeline
        world.observers.append(self._on_request)
        world.deletion_checks.append(self._check_deletion)

    # --- reports of the leaders ---

    def on_claim(self, epoch: int, leader: Client) -> None:
        self._owners.setdefault(epoch, leader.name)
        if self._owners[epoch] != leader.name:
            self._fail(f"epoch {epoch} is owned by both {self._owners[epoch]} and {leader.name}")

    def on_epoch_start(self, epoch: int, number: int, leader: Leader) -> None:
        timeline = leader.primary.timeline.ancestor(number)
        if timeline is None:
            self._fail(f"{leader.name} begins epoch {epoch} on timeline {number}, which its primary never had")
        self._timelines[epoch] = timeline

    def on_fence(self, epoch: int, found: LogState, agent: Client) -> Timeline:
        """The epoch of a switch continues the log and adds nothing."""
        self.on_claim(epoch, agent)
        timeline = self._timelines[epoch] = self.end_timeline(found)
        return timeline

    def on_acknowledged(self, leader: Leader, lsn: Lsn) -> None:
        self.acks += 1
        timeline = leader.primary.timeline
        self._acked[timeline] = max(self._acked.get(timeline, ORIGIN), lsn)
        self.world.note(f"{leader.name} acknowledges {int(lsn)}")
        if self._switched is not None and leader.primary.switch < self._switched[0]:
            number, promoted = self._switched
            fork = promoted.fork_from(timeline)
            if fork is None or timeline.last_record_end(lsn) > fork:
                self._fail(
                    f"6 one site: {leader.name} acknowledged {int(lsn)} of {timeline}, switch {number} forks at {fork}"
                )
        if self._newest is None or self._newest[0] <= leader.epoch:
            return
        epoch, header = self._newest
        fork = self._timelines[epoch].fork_from(timeline)
        held = -1 if fork is None else min(fork, header.end) if self._timelines[epoch] is timeline else fork
        if timeline.last_record_end(lsn) > held:
            self._fail(f"3 fenced: epoch {leader.epoch} acknowledged {int(lsn)} although epoch {epoch} began at {held}")

    def on_promotion(self, number: int, promoted: Timeline, process: str) -> None:
        """Called when a switch is about to promote its target."""
        if self._switched is not None and self._switched[0] >= number:
            return
        self.switches += 1
        self._switched = number, promoted
        for timeline, lsn in self._acked.items():
            fork = promoted.fork_from(timeline)
            if timeline.last_record_end(lsn) > (-1 if fork is None else fork):
                self._fail(
                    f"1 durable: {process} promotes {promoted} at {fork}, but {timeline} was acknowledged up to {lsn}"
                )

    def on_refused(self, leader: Leader, found: LogState) -> None:
        if self._switched is not None and leader.primary.switch == self._switched[0]:
            self._fail(f"6 one site: {leader.name} reads an end at {int(found.end)}, not where it was promoted")

    def end_timeline(self, found: LogState) -> Timeline:
        """Returns the timeline at the end of the log. A real leader compares history files and bytes instead."""
        epoch = max([span.epoch for span in found.spans[-1:]] + [entry.header.epoch for entry in found.recent[-1:]])
        timeline = self._timelines.get(epoch)
        if timeline is None or timeline.number != found.timeline:
            self._fail(f"2 one history: epoch {epoch} is listed on timeline {found.timeline}, but wrote {timeline}")
        return timeline

    # --- requests to the stores ---

    def _on_request(self, store: SimStore, request: Request, answer: Any) -> None:
        if type(request) is not Create or answer is not CreateResult.CREATED or len(request.body) <= SEAL_BYTES:
            return
        if request.key.startswith(object_keys.LOG) and object_keys.last_number(request.key) == 0:
            self._slot_zero(store.name, request.body)

    def _slot_zero(self, store: str, body: bytes) -> None:
        entry = self.codec.open(body)
        header = entry.header
        on = self._slot_zero_on.setdefault(header.epoch, set())
        if store not in (membership_of(entry).stores or STORES):
            return
        on.add(store)
        if len(on) != 2 or header.kind is not ObjectKind.START:
            return
        if self._newest is None or self._newest[0] < header.epoch:
            self._newest = header.epoch, header
        for span in decode_start(entry.payload)[0]:
            before = self._ends.setdefault(span.epoch, (span.last_slot, span.end))
            if before != (span.last_slot, span.end):
                self._fail(f"2 one history: epoch {span.epoch} ends at {before}, and at {span.last_slot, span.end}")

    def _check_deletion(self, store: SimStore, request: Delete) -> None:
        for key in request.keys:
            if key.startswith(object_keys.EPOCHS):
                self._fail(f"5 clean: {store.name} deletes the claim {key}")
            sealed = key.startswith(object_keys.LOG) and len(store.objects.get(key, b"-")) == SEAL_BYTES
            if sealed and not self._is_covered(int(key.split("/")[1], 16), int(key.split("/")[2], 16)):
                self._fail(f"5 clean: {store.name} deletes the seal {key}")

    def _is_covered(self, epoch: int, slot: int) -> bool:
        """Whether segments on two stores hold the entry of this slot.

        The delayed deletion of a trimmed entry can hit a seal that a take-over has put into the empty slot. This is
        harmless: the slot was settled, and every take-over continues after the segment.
        """
        beyond: dict[str, int] = {}
        for store in self.world.stores.values():
            for key, body in store.objects.items():
                if key.startswith(object_keys.WAL) and self._is_after(body, epoch, slot):
                    beyond[key] = beyond.get(key, 0) + 1
        return max(beyond.values(), default=0) >= QUORUM

    def _is_after(self, body: bytes, epoch: int, slot: int) -> bool:
        try:
            header = self.codec.open_header(body)
        except Damaged:
            return True  # it was counted before it was damaged
        if header.epoch == epoch:
            return header.slot > slot
        return header.epoch > epoch and slot <= self._ends.get(epoch, (-1, 0))[0]

    # --- readers ---

    def acknowledged_so_far(self) -> dict[Timeline, int]:
        """Returns the acknowledged LSN of each timeline."""
        return dict(self._acked)

    def check_empty_log(self, acked: dict[Timeline, int], process: str) -> None:
        if acked:
            self._fail(f"1 durable: {process} found no log, although {acked} was acknowledged before")

    def verify(
        self,
        scope: Scope,
        found: LogState,
        acked: dict[Timeline, int],
        process: str,
        *,
        last_segments: int | None = None,
    ) -> Generator[Any, Any, Timeline]:
        """Rebuilds the log, or its last segments, and compares the bytes. Returns the timeline at its end."""
        timeline = self.end_timeline(found)
        for acked_timeline, lsn in acked.items():
            fork = timeline.fork_from(acked_timeline)
            held = -1 if fork is None else min(fork, found.end) if acked_timeline is timeline else fork
            if acked_timeline.last_record_end(lsn) > held:
                self._fail(
                    f"1 durable: {process} found the log of {timeline} up to {int(found.end)}, "
                    f"but {acked_timeline} was acknowledged up to {lsn} before (it counts up to {held})"
                )
        if found.end > timeline.end:
            self._fail(
                f"2 one history: {process} found {timeline} up to {int(found.end)}, which ends at {timeline.end}"
            )
        if found.start != ORIGIN:
            self._fail(f"2 one history: {process} found a log that starts at {int(found.start)}")
        begin = ORIGIN
        if last_segments is not None and found.segment is not None:
            begin = max(ORIGIN, (found.segment.number - last_segments + 1) * scope.segment_bytes)
        data = yield from self._rebuild(scope, found, begin)
        if data is not None and data != timeline.bytes(begin, found.end):
            expected = timeline.bytes(begin, found.end)
            offset = next(i for i, (a, b) in enumerate(zip(data, expected, strict=True)) if a != b)
            self._fail(f"2 one history: {process} found wrong bytes at {begin + offset} of {timeline}")
        return timeline

    def _rebuild(self, scope: Scope, found: LogState, begin: int) -> Generator[Any, Any, bytes | None]:
        size = scope.segment_bytes
        data, known = bytearray(found.end - begin), bytearray(found.end - begin)

        def add(start: int, wal: bytes) -> None:
            skip = max(0, begin - start)
            wal = wal[skip : found.end - start]
            at = start + skip - begin
            if wal:
                data[at : at + len(wal)] = wal
                known[at : at + len(wal)] = bytes([1]) * len(wal)

        if found.segment is not None:
            numbers = list(dict.fromkeys([found.timeline, *(span.timeline for span in reversed(found.spans))]))
            for number in range(begin // size, found.segment.number + 1):
                segment = yield from self._segment(scope, numbers, number)
                if segment is not None:
                    add(segment.header.start, segment.payload)
        for part in effective_wal(found.recent):
            add(part.start, part.data)
        if 0 in known:
            if not self.settled_reading:
                return None  # the only store with a segment does not respond now; production retries
            self._fail(f"1 durable: byte {begin + known.index(0)} of {self.end_timeline(found)} is on no store")
        return bytes(data)

    def _segment(self, scope: Scope, timelines: list[int], number: int) -> Generator[Any, Any, Any]:
        """Reads a segment from the newest timeline that has it. Damaged copies are skipped."""
        for timeline in timelines:
            requests = tuple(Read(store, object_keys.segment_key(timeline, number)) for store in scope.stores)
            while True:
                answers = yield FanOut(requests, lambda answers: any(self._decode(a) for a in answers.values()))
                found = next((f for f in map(self._decode, answers.values()) if f), None)
                if found is not None:
                    return found
                if sum(not isinstance(a, bytes) and type(a).__name__ == "Gone" for a in answers.values()) >= 2:
                    break
                yield Pause(0.3)
        return None

    def _decode(self, answer: object) -> Any:
        from tests.system.simulation.leader import decode

        return decode(self.codec, answer)

    def _fail(self, what: str) -> None:
        self.world.note(f"VIOLATION {what}")
        raise Violation(what)
