"""Replaces a store: fills the new one, and changes the membership with two epochs.

The order of the steps is the safety argument (DECISIONS.md#replacing-a-store):

1. While the old three stores still vote, most of the data is copied and then read back. Data that this pass misses does
   no harm.
2. An epoch begins the middle membership, which consists of the two stores that stay. Its notice is written to both.
3. A leader of the middle fences the files agents (fill.py), and copies once more. Only this pass counts, because
   now nothing can settle that the two stores do not hold.
4. The new store gets its ``format`` object, and another epoch ends the middle.
5. The next leader copies the newest entries, which both passes leave out (quorum/deferred_entries.py).

If the process is killed at any step, the next DRaaS server with the same settings continues from what the stores hold.

Data that two stores decide without the log (the journal of switches, intakes) is copied in the last pass only: an early
copy of an undecided object could decide it. Documents are copied early if two stores hold them.

quorum/membership.py and quorum/deferred_entries.py prove the transitions and durability. The other guarantees:

- Epoch numbers: a claim under the middle membership is won on both stores that stay, so no two of the old three can
  later win the same or a lower number.
- One history, fenced: every take-over asks two stores of the membership under which the lower epoch counts.
- Live, clean: the change needs only the two stores that stay, and deletes nothing. If the slot 0 that ends the middle
  reached only one of them, readers and take-overs ask both. The notice announces the middle for records outside the
  log. If an epoch of the old three follows it, the next leader begins the middle again.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, NotFound, ThreefoldError, Unavailable
from threefold.kernel.report import Report
from threefold.protect.leader.fill import AHEAD, LAST, DocumentRule, fence_sets, fill
from threefold.protect.leader.log_init import admit
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.announcements import put_announcement
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.format_reader import confirmed_by, read_confirmed_format, read_format_replies
from threefold.storage.quorum.leader_change import fence
from threefold.storage.quorum.membership import Membership
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.read_procedure import membership_now
from threefold.storage.quorum.recovery_reader import READ_TIMEOUT_S, agreed_format
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.start import opening, start
from threefold.storage.quorum.store_status import Format, read_store_statuses
from threefold.storage.quorum.validation import EntryFilter
from threefold.storage.stores.confirm import KeyTaken, Stored, create_confirmed
from threefold.storage.stores.probe import probe
from threefold.storage.stores.store import ABSENT, ObjectStore, Obstructed, Unknown, Unmarked, hangs, list_keys
from threefold.storage.verification import verify_object

SWITCHES = "switches"
# Never advise emptying it: its data may be one of the two copies of a commit.
HAS_LOG_HINT = "it may be a store in use under another address; choose a new bucket, prefix or folder"
_PARALLEL_CHECKS = 4


async def change_membership(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, before: Membership, after: Membership
) -> int:
    """Change which stores vote, by beginning an empty epoch under the membership ``after``. Returns its number.

    The epoch is begun on both stores that stay, and they get the notice of the change. Raises Unavailable unless both
    answer, Fenced if another process takes over, and MembershipChangedError if ``before`` is no longer in force.
    """
    both = after.stores if after.is_joint else before.stores
    driver = Driver({name: stores[name] for name in both}, clock)
    statuses = await driver.run(read_store_statuses(both), timeout_s=READ_TIMEOUT_S)
    log = agreed_format(statuses, keyring, QUORUM)
    scope = Scope(both, Codec(keyring, log.log), clock.new_id(), QUORUM, log.segment_bytes, membership=before)
    epoch, found = await driver.run(fence(scope), timeout_s=READ_TIMEOUT_S)
    if found is None:
        raise NotFound("the log has not begun: there is nothing to move", hint="start `threefold protect` first")
    # The take-over has shown that ``before`` is in force. Readers look for the next notice only after its notice, so
    # both stores need that one too.
    if before.generation:
        await driver.run(put_announcement(before, keyring, on=both), timeout_s=READ_TIMEOUT_S)
    begin = replace(opening(found, found.timeline, found.end), membership=after)
    again = await driver.run(read_store_statuses(both), timeout_s=READ_TIMEOUT_S)
    for name, known in statuses.members.items():
        now = again.members.get(name)
        if now is None or now.incarnation != known.incarnation:
            # The answers during the take-over count only if the store still has its data now.
            raise Unavailable(f"{name} does not answer, or has lost its data since", hint="this is retried")
    await driver.run(start(scope, epoch, begin), timeout_s=READ_TIMEOUT_S)
    await driver.run(put_announcement(after, keyring), timeout_s=READ_TIMEOUT_S)
    return epoch


async def membership_in_log(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, assumed: Membership
) -> Membership:
    """Return the membership that the newest epoch names, even if the notice of that membership is missing.

    ``assumed`` is the membership by which ``stores`` were chosen. Raises Unavailable if fewer than two of them answer,
    and NotFound if there is no log.
    """
    driver = Driver(stores, clock)
    statuses = await driver.run(read_store_statuses(tuple(stores)), timeout_s=READ_TIMEOUT_S)
    log = agreed_format(statuses, keyring, QUORUM)
    codec = Codec(keyring, log.log)
    scope = Scope(tuple(statuses.members), codec, clock.new_id(), QUORUM, log.segment_bytes, membership=assumed)
    return await driver.run(membership_now(scope), timeout_s=READ_TIMEOUT_S)


@dataclass(slots=True)
class JoiningStore:
    """The new store of a replacement, which the leader of one epoch fills.

    ``reason`` tells operators what the store waits for.
    """

    name: str
    target: ObjectStore
    staying: Sequence[ObjectStore]
    leaving: ObjectStore | None  # a source for objects that are damaged on the other two; often unreachable
    membership: Membership  # the middle membership by which it joins
    log: Format
    keyring: Keyring
    codec: Codec
    clock: Clock
    report: Report
    first_deferred: str = ""  # entries from this slot on are copied only after the store has begun to vote
    copied: int = 0  # the bytes copied in this epoch
    reason: str = "waits to be filled"
    refused: bool = False  # the store may not join, and is not tried again in this epoch
    _probed: bool = False
    _fenced: bool = False
    _logged_reason: str = ""
    _verified: set[str] = field(default_factory=set)

    @property
    def _abandon_command(self) -> str:
        """Return the command that gives this replacement up."""
        return f"threefold store replace {self.membership.leaving} --abandon"

    async def ahead(self, counts: EntryFilter) -> bool:
        """Copy most of the data to the new store and verify it, while the old three stores still vote.

        Returns whether the middle membership, that of the two stores that stay, can begin now.
        """
        if self.refused or not await self._may_join() or not await self._journals_agree():
            return False
        self.reason = "is receiving its copy"
        if self.leaving is not None and not hangs(self.leaving):
            await self._fill([*self.staying, self.leaving], AHEAD, counts)
        return await self._copy(AHEAD, counts) and await self._verify() and await self._journals_agree()

    async def last(self, counts: EntryFilter) -> bool:
        """Finish the new store during the middle membership: copy what it still lacks, and write its format object.

        Returns whether the store may vote from the next epoch on. This pass has to be short, because commits need both
        other stores until it ends; so the data of the first pass is not read back again.
        """
        self.reason = "is getting the data that arrived while it was filled"
        if not await self._ensure_announced() or not await self._fence_files():
            return False
        if reason := await self._undecided():
            self._set_reason(reason)
            return False
        if not await self._copy(LAST, counts):
            return False
        found = await read_confirmed_format(self.target)
        if isinstance(found, bytes):
            try:
                theirs = Format.decode(found)
            except Damaged as damage:
                self._set_reason(f"{damage.message}: run `{self._abandon_command}`, and choose an empty store")
                return False
            return (theirs.log, theirs.key_id) == (self.log.log, self.log.key_id) and await self._is_separate(found)
        if found is not ABSENT or not await self._may_join():  # its address may have changed since the first pass
            return False
        try:
            await admit(self.target, self.log, self.clock)
        except Unavailable:
            return False
        return True

    async def _is_separate(self, format_object: bytes) -> bool:
        """Decide whether the new store's format object is its own, as after an interrupted last pass.

        Its address may have been changed to that of another store. One copy would then count as two, or be deleted
        with the store that leaves. That one is often unreachable, so it need not answer.
        """
        others = list(self.staying)
        if self.leaving:
            others.append(self.leaving)
        for store in others:
            replies = await read_format_replies(store)
            if format_object in replies:  # each store has its own incarnation
                remedy = f"restore its address, or run `{self._abandon_command}`"
                self._set_reason(f"it is {store.name} or a copy of it: {remedy}")
                return False
            is_excused = store is self.leaving and isinstance(replies[0], Unknown)
            if isinstance(confirmed_by(replies), Unknown) and not is_excused:
                return False
        return True

    async def _ensure_announced(self) -> bool:
        """Write the notice of the middle membership to both stores that stay, and return whether they have it.

        The notice may be missing if the process that began that membership died.
        """
        both = dict(zip(self.membership.stores, self.staying, strict=True))
        try:
            await Driver(both, self.clock).run(
                put_announcement(self.membership, self.keyring), timeout_s=READ_TIMEOUT_S
            )
        except Unavailable as error:
            self._set_reason(error.message)
            return False
        return True

    async def _fence_files(self) -> bool:
        """Fence the files agents, so that they learn the new membership, and return whether that has succeeded.

        It is done only once, because after each fence the agents scan their folders again.
        """
        try:
            if not self._fenced:
                await fence_sets(dict(zip(self.membership.stores, self.staying, strict=True)), self.keyring, self.clock)
        except ThreefoldError as error:
            self._set_reason(f"cannot move the files agents to the new stores: {error.message}")
            return False
        self._fenced = True
        return True

    async def _may_join(self) -> bool:
        """Decide whether the new store may join: it answers, passes the probe, and has never been a member.

        The data of a former member would be stale.
        """
        found = await self.target.read(object_keys.FORMAT)
        if isinstance(found, bytes):
            self.refused = True
            self._set_reason(f"it already belongs to a log: {HAS_LOG_HINT}")
            return False
        if isinstance(found, Unmarked):
            self._set_reason(f"its folder has no marker yet: run `threefold store replace {self.membership.leaving}`")
            return False
        if isinstance(found, Unknown):
            self._set_reason(f"it does not answer ({found.reason})")
            return False
        if not self._probed:
            proof = await probe(self.target, self.clock)
            if not proof.passed:
                self.refused = proof.answers  # the store answers, so retrying would not help
                self._set_reason(proof.refusal)
                return False
            self._probed = True
        return True

    async def _copy(self, prefixes: Sequence[str], counts: EntryFilter) -> bool:
        """Fill the new store from the two stores that stay, and return whether it has everything under ``prefixes``."""
        return await self._fill(self.staying, prefixes, counts)

    async def _fill(self, sources: Sequence[ObjectStore], prefixes: Sequence[str], counts: EntryFilter) -> bool:
        """Copy the objects under ``prefixes`` from the ``sources`` to the new store.

        Returns whether the pass was complete and found no object that is damaged on every source.
        """

        def passed(size: int) -> None:
            """Add the size of one copied object to ``copied``."""
            self.copied += size

        rule = DocumentRule(settled_only=True) if prefixes == AHEAD else DocumentRule(leaving=self.leaving)
        done = await fill(
            self.target, sources, self.keyring, self.codec.fork(), counts, passed,
            prefixes=prefixes, documents=rule, first_deferred=self.first_deferred, leaving=self.leaving,
        )  # fmt: skip
        if done.damaged:
            keys_damaged = ", ".join(done.damaged[:3])
            self._set_reason(f"damaged on both stores that stay: {keys_damaged}; run `threefold store scrub`")
        elif done.obstructed:
            self._set_reason(f"no store that stays can read {done.obstructed[0]}; run `threefold check`")
        return done.complete and not done.damaged

    async def _journals_agree(self) -> bool:
        """Check that the two stores that stay do not differ in any step of the journal of switches.

        A step is created once and cannot be corrected. If it differed in the middle membership, no process could read
        the journal, and none could lead. So the middle does not begin in that case. Returns False also if a store does
        not answer.
        """
        differing = await self._differing_steps()
        if differing is None:
            self._set_reason("a store that stays does not answer for its steps of switches")
        elif differing:
            first, second = self.membership.stores
            leaving = self.membership.leaving
            self._set_reason(
                f"{min(differing)} differs between {first} and {second}: these two alone cannot settle what was "
                f"decided there, so {leaving} cannot be replaced; if {leaving} agrees with one of them, replace the "
                "other one"
            )
        return differing == {}

    async def _differing_steps(self) -> dict[str, tuple[bytes, bytes]] | None:
        """Return the steps of switches that differ between the two stores that stay, each with both copies.

        Returns None if a store does not answer.
        """
        mine: list[dict[str, bytes]] = []
        for store in self.staying:
            names = await list_keys(store, SWITCHES)
            if names is None:
                return None
            bodies = {key: await store.read(key) for key in sorted(names)}
            if any(isinstance(body, Unknown) for body in bodies.values()):
                return None
            mine.append({key: body for key, body in bodies.items() if isinstance(body, bytes)})
        first, second = mine
        return {key: (first[key], second[key]) for key in first.keys() & second.keys() if first[key] != second[key]}

    async def _undecided(self) -> str:
        """Let the leaving store decide each step of a switch that differs between the two stores that stay.

        The copy that two of the three stores hold is written to the new store. Returns why a step is still undecided,
        or "" if none is.
        """
        differing = await self._differing_steps()
        if differing is None:
            return "a store that stays does not answer for its steps of switches"
        for key, both in differing.items():
            third = await self.leaving.read(key) if self.leaving is not None else None
            votes = Counter([*both, third])
            body, count = votes.most_common(1)[0]
            if count < QUORUM or not isinstance(body, bytes):
                return f"{key} differs between the two stores that stay, and the leaving one does not settle it"
            # Otherwise the filling could copy the step from the store that has the losing copy.
            answer = await create_confirmed(self.target, key, body)
            # Its wrong copy can go only while it does not vote: another leader may have finished the replacement.
            if isinstance(answer, KeyTaken) and await self.target.read(object_keys.FORMAT) is ABSENT:
                await self.target.delete([key])
            if not isinstance(answer, Stored):
                return f"{key} differs between the two stores that stay, and the new one has not taken the decided copy"
        return ""

    async def _verify(self) -> bool:
        """Read back and decrypt each object on the new store once, and return whether all are intact.

        A damaged copy is deleted, so that the next pass copies it again.
        """
        for prefix in AHEAD:
            names = await list_keys(self.target, prefix)
            if names is None:
                return False
            left = iter(sorted(names - self._verified))
            results = await asyncio.gather(*(self._verify_each(left) for _ in range(_PARALLEL_CHECKS)))
            if not all(results):
                return False
        return True

    async def _verify_each(self, left: Iterator[str]) -> bool:
        """Verify the keys of an iterator that several workers share, and return whether all objects are intact."""
        whole = True
        for key in left:
            body = await self.target.read(key)
            if body is ABSENT:
                continue
            if isinstance(body, Obstructed):
                self._set_reason(body.reason)
            if not isinstance(body, bytes):
                return False
            try:
                await asyncio.to_thread(verify_object, key, body, self.keyring, self.codec.fork())
            except Damaged as damage:
                # Read the object again: a transfer error must not delete it. And check that the store does not vote:
                # another leader may have finished the replacement while this process was suspended (invariant 4).
                if await self.target.read(object_keys.FORMAT) is not ABSENT:
                    return False
                if await self.target.read(key) == body:
                    self._set_reason(f"{key} was damaged when it was copied: {damage.message}; it is copied again")
                    await self.target.delete([key])
                else:
                    self._set_reason(f"{key} gave two different answers: {damage.message}; it is read again")
                whole = False
                continue
            self._verified.add(key)
        return whole

    def _set_reason(self, why: str) -> None:
        """Record why the new store has to wait, for the status, and log the reason if it is new."""
        self.reason = why
        if why != self._logged_reason:
            self._logged_reason = why
            self.report("the store that joins has to wait", level="warning", store=self.name, reason=why)
