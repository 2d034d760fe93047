"""The state of one slot on all stores: which have an entry, which a seal, and which have confirmed that it is empty.

This module reads slots and writes into them for the take-over, the readers and the start of an epoch. It also has
`Scope`, the parameters that all procedures share.

A timeout or an error counts as unknown, which is neither present nor absent (invariant 7). A damaged copy never counts
as "no entry".

A copy that is encrypted with an unknown master key counts as damaged if only one store has it, because that store may
be faulty. If a quorum of stores has it, the log continues with a master key that is not in the keyring, and an error is
raised. Pure.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import islice

from threefold.kernel.errors import Damaged, Refused, UnknownMasterKey
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.entry_cache import SettledEntries
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership
from threefold.storage.quorum.object_keys import BUNDLE_SLOTS, SEGMENT_BYTES
from threefold.storage.quorum.objects import Codec, LogObject, ObjectKind
from threefold.storage.quorum.requests import Answer, Answers, Create, FanOut, Procedure, Read
from threefold.storage.stores.store import ABSENT, CreateResult

# How long to wait for further answers when there are already enough (seconds).
GRACE_S = 0.3

_Decoded = dict[bytes, LogObject]  # by body


class Keep(Enum):
    """What a walk keeps of each entry after slot 0. Only a writer needs the stored bytes."""

    ALL = auto()
    WAL = auto()
    HEADER = auto()


@dataclass(frozen=True, slots=True)
class Scope:
    """The parameters that all procedures of the log share: which stores to ask, and how to judge their answers.

    - ``stores`` names the voting members.
    - ``writer`` is the random id of this writer.
    - ``decisive`` is the number of definite answers that a decision needs: two, or one when a single store is read on
      purpose.
    - ``membership`` is the membership that ``stores`` belong to. If the newest epoch has another one,
      MembershipChangedError is raised.
    - ``settled`` caches the entries that earlier walks of these stores have read (entry_cache.py), unless it is None.
    - With ``thorough``, a procedure waits briefly for the other stores when enough stores say that an object is absent.
      If two stores have lost an object, the third one may have it.
    - ``own_end`` is an epoch and a slot, if this process wrote that epoch, settled nothing after that slot, and has
      stopped. A later slot in which no store has an entry is then known to be unsettled, even if few stores answer.
    - ``primary_resends`` says whether the primary will send its WAL again from the end of the log. If so, the log may
      end at a slot that is damaged on all stores that had it. A candidate sets this. If its primary then turns out to
      lack that WAL, a new part of the log begins, with a new snapshot (protect/leader/continuity.py).
    - ``keeps`` lets a reader save memory. Its walk verifies each entry all the same, and caches nothing.
    """

    stores: tuple[str, ...]
    codec: Codec
    writer: str
    decisive: int = QUORUM
    segment_bytes: int = SEGMENT_BYTES
    bundle_slots: int = BUNDLE_SLOTS
    membership: Membership = INITIAL_MEMBERSHIP
    settled: SettledEntries | None = None
    thorough: bool = False
    own_end: tuple[int, int] | None = None
    primary_resends: bool = False
    keeps: Keep = Keep.ALL


@dataclass(slots=True)
class SlotView:
    """What is known about one slot: its entry, if any store has it, and what each store holds there.

    ``copies`` names the stores with the entry, and ``seals`` those with a seal. A store that is in none of the sets has
    given no definite answer.
    """

    epoch: int
    slot: int
    entry: LogObject | None = None
    copies: set[str] = field(default_factory=set)
    seals: set[str] = field(default_factory=set)
    absent: set[str] = field(default_factory=set)
    damaged: set[str] = field(default_factory=set)
    foreign: dict[str, str] = field(default_factory=dict)  # the unknown master key's id, by store
    is_bundled: bool = False  # a short bundle has the entry, which proves that it is settled

    @property
    def key(self) -> str:
        """Return the object key of the slot."""
        return object_keys.slot_key(self.epoch, self.slot)

    def vacant(self) -> int:
        """Count the stores that have confirmed that they hold no entry in the slot: it is empty or sealed there."""
        return len(self.seals) + len(self.absent)

    def is_placed(self, scope: Scope) -> bool:
        """Decide whether the slot's entry is known to be on two stores."""
        return self.is_bundled or len(self.copies) >= scope.decisive

    def lacks_a_copy(self, scope: Scope) -> bool:
        """Decide whether the slot has an entry that is not known to be on two stores, and is empty on one."""
        return self.entry is not None and bool(self.absent) and not self.is_placed(scope)

    def update_from(self, again: SlotView) -> None:
        """Replace what is known about the slot by the result of a later read, ``again``."""
        self.entry = again.entry
        self.copies = again.copies
        self.seals = again.seals
        self.absent = again.absent
        self.damaged = again.damaged

    def is_after_own_end(self, scope: Scope) -> bool:
        """Decide whether the log ends before this slot because this process wrote the epoch and never settled the slot.

        `Scope.own_end` says so. The result is False if any store has an entry in the slot.
        """
        if self.entry is not None or scope.own_end is None:
            return False
        own_epoch, last_settled_slot = scope.own_end
        return self.epoch == own_epoch and self.slot > last_settled_slot

    def may_be_sent_again(self, scope: Scope) -> bool:
        """Decide whether the log may end before this damaged slot, because the primary will send its WAL again.

        That also requires that all three stores have answered, and that none has an undamaged entry.
        """
        return scope.primary_resends and len(scope.stores) > QUORUM and self.is_unrecoverable(scope)

    def is_unrecoverable(self, scope: Scope) -> bool:
        """Decide whether damaged copies make it impossible both to read the slot's entry and to call the slot vacant.

        That is so if every store has answered, none has an undamaged entry, and too few confirm that they hold no
        entry. An example is a slot that is damaged on S1 and S2, and absent on S3.
        """
        all_answered = len(self.damaged) + self.vacant() == len(scope.stores)
        return self.entry is None and all_answered and self.vacant() < scope.decisive

    @property
    def damage(self) -> str:
        """Return the error message for a slot that `is_unrecoverable`. It names the stores with damaged copies."""
        return f"{self.key} is damaged on {', '.join(sorted(self.damaged))}, and no store has an undamaged copy"

    def learn(self, codec: Codec, store: str, answer: Answer, decoded: _Decoded | None = None) -> None:
        """Record a store's answer to a read of this slot: an entry, a seal, a damaged copy, or nothing.

        A timeout or an error changes nothing. Raises Refused if the slot has entries of two writers.
        """
        if answer is ABSENT:
            self.absent.add(store)
            return
        if not isinstance(answer, bytes):
            return
        self.absent.discard(store)  # an earlier read may have preceded the create
        found = decode_answer(codec, answer, decoded)
        if found is None or not self._belongs_here(found):
            self.damaged.add(store)  # an intact object of another key also counts as damaged
            if (key_id := named_key(codec, answer)) is not None:
                self.foreign[store] = key_id
            return
        if found.is_seal:
            self.seals.add(store)
            return
        if self.entry is not None and self.entry.digest != found.digest:
            raise Refused(
                f"slot {self.slot} of epoch {self.epoch} holds two different entries",
                hint="two writers used one epoch; stop, leave all three stores unchanged, and report this as a bug",
            )
        self.entry = found
        self.copies.add(store)

    def _belongs_here(self, found: LogObject) -> bool:
        """Decide whether an intact object was written for this slot.

        The header of a segment or a bundle has a position too, but these objects have other keys.
        """
        is_for_a_slot = found.header.kind not in {ObjectKind.SEGMENT, ObjectKind.BUNDLE}
        return is_for_a_slot and found.position == (self.epoch, self.slot)


def read_slots(scope: Scope, epoch: int, slots: Sequence[int]) -> Procedure[list[SlotView]]:
    """Read slots of one epoch in parallel, until `Scope.decisive` stores have answered for each."""
    return (yield from read_positions(scope, [(epoch, slot) for slot in slots]))


def read_positions(
    scope: Scope, positions: Sequence[tuple[int, int]], *, grace: float = 0.0
) -> Procedure[list[SlotView]]:
    """Read slots, given as (epoch, slot), in parallel, until `Scope.decisive` stores have answered for each.

    The other stores are awaited for ``grace`` more seconds. Raises BadInput if the log continues with a master key that
    is not in the keyring.
    """
    requests = tuple(Read(store, object_keys.slot_key(*position)) for position in positions for store in scope.stores)
    tally = _AnswerTally(scope, len(positions))
    answers: Answers = yield FanOut(requests, tally.is_enough, grace)
    views = [SlotView(epoch, slot) for epoch, slot in positions]
    for place, answer in answers.items():
        view = views[place // len(scope.stores)]
        view.learn(scope.codec, requests[place].store, answer, tally.decoded)
    for view in views:
        _refuse_other_key(scope, view)
    return views


class _AnswerTally:
    """Counts the answers to `read_positions` as they arrive, to tell when the wait for the stores may end.

    The requests are in the order of the slots, with one for each store.
    """

    def __init__(self, scope: Scope, slots: int) -> None:
        self._scope = scope
        self._definite = [0] * slots  # for each slot, the stores that have an intact object or none
        self._foreign = [0] * slots  # for each slot, the stores whose object has an unknown master key
        self._undecided_slots = slots
        self._counted_answers = 0
        self.decoded: _Decoded = {}

    def is_enough(self, answers: Answers) -> bool:
        """Decide whether every slot has enough answers: intact or absent ones, or ones with an unknown master key."""
        # This is called after each answer, so the earlier answers are counted already.
        for place in islice(answers, self._counted_answers, None):
            self._counted_answers += 1
            self._count(place // len(self._scope.stores), answers[place])
        return self._undecided_slots == 0

    def _count(self, index: int, answer: Answer) -> None:
        """Count one store's answer for the slot with this index.

        A damaged copy is not counted: otherwise the wait could end before a store with an intact one answers.
        """
        codec = self._scope.codec
        was_decided = self._is_decided(index)
        if answer is ABSENT or decode_answer(codec, answer, self.decoded) is not None:
            self._definite[index] += 1
        elif named_key(codec, answer) is not None:
            self._foreign[index] += 1
        if not was_decided and self._is_decided(index):
            self._undecided_slots -= 1

    def _is_decided(self, index: int) -> bool:
        """Decide whether the slot with this index has enough answers of one kind."""
        return max(self._definite[index], self._foreign[index]) >= self._scope.decisive


def confirm_vacant(scope: Scope, view: SlotView) -> Procedure[SlotView]:
    """Read a slot that seems to be vacant again, waiting for all stores, and return the view that counts.

    This is done only with `Scope.thorough`, and only if a store's answer is missing from ``view``. An entry that was
    appended between the two reads does not count: a reader would follow a busy leader for ever.
    """
    known = len(view.copies) + view.vacant() + len(view.damaged)
    if not scope.thorough or known == len(scope.stores):
        return view
    (again,) = yield from read_positions(scope, [(view.epoch, view.slot)], grace=GRACE_S)
    appended = view.vacant() >= scope.decisive and again.copies & view.absent
    return view if appended else again


def decode_answer(codec: Codec, answer: Answer, decoded: _Decoded | None = None) -> LogObject | None:
    """Return the verified object in a store's answer to a read, or None if the answer is damaged or no object.

    ``decoded`` caches the earlier results, so that the equal copies of an object are decoded once.
    """
    if not isinstance(answer, bytes):
        return None
    decoded = {} if decoded is None else decoded
    if answer not in decoded:
        try:
            decoded[answer] = codec.open(answer)
        except Damaged:
            return None
    return decoded[answer]


def named_key(codec: Codec, answer: Answer) -> str | None:
    """Return the id of the master key that a read object names, if the keyring lacks that key, or else None."""
    if not isinstance(answer, bytes):
        return None
    try:
        codec.open_header(answer)
    except UnknownMasterKey as other:
        return other.key_id
    except Damaged:
        return None
    return None


def _refuse_other_key(scope: Scope, view: SlotView) -> None:
    """Raise BadInput if the slot has no readable entry, and enough stores hold an object with an unknown master key."""
    if view.entry is None and len(view.foreign) >= scope.decisive:
        raise scope.codec.other_key(next(iter(view.foreign.values())))


def _any(answers: Answers) -> bool:
    """Decide whether at least one store has returned an object."""
    return any(isinstance(answer, bytes) for answer in answers.values())


def put(
    scope: Scope,
    view: SlotView,
    body: bytes,
    stores: Sequence[str],
    *,
    wait_for_all: bool = False,
    needed: int | None = None,
) -> Procedure[None]:
    """Create ``body``, an entry or a seal, in a slot on ``stores``, and update ``view`` with what the slot holds then.

    For every answer other than CREATED, the slot is read back. The procedure waits for ``needed`` definite answers
    (default: `Scope.decisive`). With ``wait_for_all`` it waits for all stores, which callers use after an attempt that
    was not sufficient.
    """
    creates = tuple(Create(store, view.key, body) for store in stores)

    def enough(answers: Answers) -> bool:
        """Decide whether enough stores have answered the create definitely, with "created" or "exists"."""
        definite = sum(isinstance(answer, CreateResult) for answer in answers.values())
        wanted = min(needed or scope.decisive, len(stores))
        return not wait_for_all and definite >= wanted

    answers: Answers = yield FanOut(creates, enough, GRACE_S)
    doubtful = []
    for place, store in enumerate(stores):
        if answers.get(place) is CreateResult.CREATED:
            view.learn(scope.codec, store, body)
        elif place in answers:  # "exists" or unknown: only a read shows what the slot holds
            doubtful.append(store)
    if doubtful:
        reads = tuple(Read(store, view.key) for store in doubtful)
        answers = yield FanOut(reads, _any, GRACE_S)
        for place, store in enumerate(doubtful):
            view.learn(scope.codec, store, answers.get(place))
        _refuse_other_key(scope, view)
