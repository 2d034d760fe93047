"""The membership: the stores that vote, and how one of them is replaced while the log is in use. Pure.

Slot 0 of every epoch contains the *membership* of the epoch (history.py): three stores, or, during a replacement, the
two that remain. The latter is the *joint* membership:

    S1 S2 S3  ──▶  S1 S2  ──▶  S1 S2 S4          (or back:  S1 S2  ──▶  S1 S2 S3)

The two remaining stores are a quorum of the old three and of the new three. So a decision of the joint membership is
valid in both. This matters because the old three and the new three can have quorums without a common store:

- An epoch that changes the membership is claimed, takes over and puts slot 0 on *both remaining stores* only.
- A process that reads or takes over with one membership, and finds the newest slot 0 with another one, stops
  (MembershipChangedError). With the old membership, any two stores either show the slot 0 that changed it, or have
  sealed that slot before it was on both remaining stores.
- Completing and abandoning a replacement exclude each other: each needs both remaining stores, and seals the other.
- The joining store votes only when it has everything that the remaining stores have of the old membership. It is filled
  *after* the joint membership started, because until then an entry can settle on one remaining store and the leaving
  one. An entry that settles in the joint membership is on both remaining stores, so on a quorum of the new three.

Generation 0 is a log in which no store was ever replaced. Its slot 0s name no stores: the settings determine the three.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass

from threefold.kernel.errors import Damaged, Refused
from threefold.storage.quorum.constants import QUORUM, STORES

_OTHER_VERSION = "another version of threefold may have written it"


@dataclass(frozen=True, slots=True)
class Membership:
    """The stores that vote in an epoch, and the last change of them.

    ``generation`` counts the changes. ``stores`` names the voting stores, and is empty in generation 0. In the last
    change, ``joining`` replaces ``leaving``.
    """

    generation: int = 0
    stores: tuple[str, ...] = ()
    leaving: str = ""
    joining: str = ""

    @property
    def is_joint(self) -> bool:
        """Return whether a store is being replaced. Both remaining stores are then needed for every decision."""
        return len(self.stores) == QUORUM

    def completed(self) -> Membership:
        """Return the membership that completes this replacement: the two remaining stores and the joining one."""
        three = tuple(sorted((*self.stores, self.joining)))
        return Membership(self.generation + 1, three, self.leaving, self.joining)

    def abandoned(self) -> Membership:
        """Return the membership that abandons this replacement: the two remaining stores and the leaving one."""
        return Membership(self.generation + 1, tuple(sorted((*self.stores, self.leaving))), self.joining, self.leaving)

    def ends(self, before: Membership) -> bool:
        """Decide whether ``before`` is a replacement in progress that this membership completes or abandons."""
        return before.is_joint and self in {before.completed(), before.abandoned()}


INITIAL_MEMBERSHIP = Membership()


class MembershipChangedError(Exception):
    """The newest epoch has another membership than assumed. The caller starts again, with ``membership``."""

    def __init__(self, membership: Membership) -> None:
        """Tell the caller which ``membership`` of stores is in force, so that it can start again with that one."""
        super().__init__(f"membership {membership.generation} is in force")
        self.membership = membership


class StoreReplacedError(Refused, kind="ReplacedError"):
    """The membership has changed since this process opened its stores. The caller must open them again."""

    def __init__(self, now: Membership, *, ours: bool = False) -> None:
        """Describe the change to the membership ``now``. ``ours`` says whether this process made the change."""
        verb = "is being replaced" if now.is_joint else "was replaced"
        super().__init__(
            f"{now.leaving} {verb} by {now.joining} during this operation",
            hint="the operation was stopped; start it again, so that it reads the current settings",
        )
        self.membership = now
        self.ours = ours


@dataclass(frozen=True, slots=True)
class ConfiguredStores:
    """The stores in the settings: three, or four during a replacement, in which ``joining`` replaces ``leaving``."""

    stores: tuple[str, ...]
    leaving: str = ""
    joining: str = ""

    def voters(self, now: Membership) -> tuple[str, ...]:
        """Return the stores of the settings that vote in the membership ``now``.

        Raises Refused if the settings lack a voting store, or the joining store of a replacement in progress.
        """
        if not now.generation:
            return tuple(store for store in self.stores if store != self.joining)
        wanted = (*now.stores, now.joining) if now.is_joint else now.stores
        # The settings need not include a store that has failed permanently and is being replaced.
        unknown = [store for store in wanted if store not in self.stores and not self._drops(store)]
        if not unknown:
            return tuple(store for store in self.stores if store in now.stores)
        if now.joining in unknown:
            verb = "is being replaced" if now.is_joint else "was replaced"
            raise Refused(
                f"{now.leaving} {verb} by {now.joining}, which is not in these settings",
                hint=f"nothing was changed; in this machine's settings, replace the [[store]] section of {now.leaving} "
                f"by that of {now.joining} (copy it from the protection service's settings)",
            )
        raise Refused(
            f"{', '.join(unknown)} of the log's stores ({', '.join(now.stores)}) "
            f"{'is' if len(unknown) == 1 else 'are'} not in these settings",
            hint="nothing was changed; copy the [[store]] sections from the protection service's settings",
        )

    def _drops(self, store: str) -> bool:
        """Decide whether ``store`` is being replaced and has no section in the settings, as after its total loss."""
        return bool(self.joining) and store == self.leaving and store not in self.stores

    def known(self, now: Membership) -> tuple[str, ...]:
        """Return the voting stores of ``now`` like `voters`, but without requiring the joining store in the settings.

        Raises Refused as `voters` does, if the settings lack a voting store.
        """
        voters = tuple(store for store in self.stores if store in now.stores)
        return voters if len(voters) == len(now.stores) else self.voters(now)

    def following(self, now: Membership) -> Membership | None:
        """Return the next membership on the way from ``now`` to the stores in the settings, or None if none is needed.

        For example, if the settings say that S4 replaces S3, the membership S1 S2 S3 is followed by S1 S2, and that by
        S1 S2 S4.

        The store that left last cannot join again under its name: the replacement may have been abandoned on purpose,
        and outdated settings would start it again.

        Raises Refused if another replacement is in progress, or if the store to replace is not one of the log's.
        """
        if now.is_joint:
            if self.joining and (self.leaving, self.joining) != (now.leaving, now.joining):
                raise Refused(
                    f"{now.leaving} is being replaced by {now.joining}; only one replacement is possible at a time",
                    hint="wait until it is complete, or abandon it",
                )
            return now.completed() if now.joining in self.stores else None
        three = self.voters(now)
        if not self.joining or self.joining in three or self.joining == now.leaving:
            return None
        # A lost store needs no section in the settings, and `voters` then names only the other two.
        is_lost_voter = self._drops(self.leaving) and len(three) == QUORUM
        if self.leaving not in three and not is_lost_voter:
            raise Refused(
                f"{self.leaving} is not one of the log's stores ({', '.join(three)})",
                hint=f"name the one that {self.joining} replaces",
            )
        stay = tuple(sorted(store for store in three if store != self.leaving))
        return Membership(now.generation + 1, stay, self.leaving, self.joining)


def check_step(voters: Sequence[str], before: Membership, after: Membership) -> None:
    """Check that an epoch with these voting stores may change the membership from ``before`` to ``after``.

    Raises ValueError: a wrong step is a programming error, and would make the log inconsistent.
    """
    if after == before:
        return
    if before.is_joint:
        remaining = before.stores
        three = after.stores
    else:
        remaining = after.stores
        three = _three(before, after)
    is_one_step = after.generation == before.generation + 1 and before.is_joint is not after.is_joint
    # Only the two remaining stores are a quorum both of the old three and of the new three.
    only_remaining_vote = len(voters) == QUORUM and set(voters) == set(remaining)
    if not (is_one_step and only_remaining_vote and set(remaining) < set(three)):
        raise ValueError(f"the stores {', '.join(voters)} cannot change the membership from {before} to {after}")


def _three(before: Membership, after: Membership) -> tuple[str, ...]:
    """Return the three stores that vote before the replacement that ``after`` begins.

    Returns () if the replacement is invalid: its leaving store is not among the three, or its joining store is.
    """
    three = before.stores or (*after.stores, after.leaving)  # generation 0 names no stores
    is_valid = len(three) == STORES and after.leaving in three and after.joining not in three
    return three if is_valid else ()


def encode_membership(membership: Membership) -> dict[str, object]:
    """Return a membership as the JSON object that slot 0 and announcements store."""
    return {name: getattr(membership, name) for name in Membership.__slots__}


def decode_membership(found: object) -> Membership:
    """Return the membership in a JSON object that `encode_membership` made. Raises Damaged if it is invalid."""
    try:
        fields = dict(found)  # type: ignore[call-overload]
        stores = tuple(str(store) for store in fields.pop("stores"))
        made = Membership(stores=stores, **fields)
    except (TypeError, ValueError, KeyError) as error:
        raise Damaged("the membership in slot 0 is invalid", hint=_OTHER_VERSION) from error
    if made.generation < 1 or len(stores) not in {QUORUM, STORES}:
        raise Damaged(f"the membership in slot 0 is invalid: {json.dumps(fields)}", hint=_OTHER_VERSION)
    return made
