"""Determines which stores vote: those that have the log's ``format`` object. Pure.

A store that answers and has no ``format`` object is new or has lost its data. It would answer "absent" to every read
and accept every create. If it counted, a quorum could miss settled entries. So such a store is not a member: it is
filled from the other stores, and votes from the next epoch on.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from threefold.kernel.errors import Damaged
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.object_keys import SEGMENT_BYTES
from threefold.storage.quorum.requests import Answer, Answers, FanOut, Procedure, Read
from threefold.storage.stores.store import ABSENT, Unknown

VERSION = 1
NO_CREDENTIALS = "has no credentials"
NEW_LOG_PAGE = "docs/howto/replace-a-store.md#only-one-store-is-left"
_GRACE_S = 1.0


@dataclass(frozen=True, slots=True)
class Format:
    """The ``format`` object, which identifies the log in one store.

    ``incarnation`` is a random id of this store's contents. It changes when an emptied store is filled again.
    """

    log: int  # the id of the log: PostgreSQL's system identifier in its first part
    key_id: str
    incarnation: str
    segment_bytes: int = SEGMENT_BYTES
    wal_segment_bytes: int = SEGMENT_BYTES  # PostgreSQL's wal_segment_size
    version: int = VERSION

    def encode(self) -> bytes:
        """Return the stored bytes of the ``format`` object, which are unencrypted JSON."""
        return json.dumps({name: getattr(self, name) for name in self.__slots__}, sort_keys=True).encode()

    @classmethod
    def decode(cls, body: bytes) -> Format:
        """Parse the stored bytes of a ``format`` object. Raises Damaged if they are invalid or of another version."""
        try:
            found = cls(**json.loads(body))
        except (ValueError, TypeError) as error:
            raise Damaged("the format object is invalid") from error
        if found.version != VERSION:
            raise Damaged(
                f"the log has format version {found.version}, this program supports {VERSION}",
                hint="use the version of threefold that wrote the log",
            )
        return found


@dataclass(frozen=True, slots=True)
class StoreStatuses:
    """The status of each store, by the answer to a read of its ``format`` object."""

    members: Mapping[str, Format]
    uninitialised: tuple[str, ...]  # the stores that answer and have no format object: new or emptied ones
    silent: Mapping[str, str]  # the reason, for each store that gave no answer or an invalid one
    rolled_back: Mapping[str, str] = field(default_factory=dict)  # the reason, for each store in an older state


def with_rollbacks(statuses: StoreStatuses, rolled_back: Mapping[str, str]) -> StoreStatuses:
    """Add the stores that were set back to an older state. They stay members only if the others are no quorum."""
    others = {name: each for name, each in statuses.members.items() if name not in rolled_back}
    members = others if len(others) >= QUORUM else statuses.members
    return replace(statuses, members=members, rolled_back=rolled_back)


def read_store_statuses(stores: tuple[str, ...], *, waits_for_all: bool = False) -> Procedure[StoreStatuses]:
    """Find out which stores vote, by reading the ``format`` object of every store.

    If the stores name different logs, they are asked again: the object has no checksum, and a reply may have been
    damaged in transit.
    """
    statuses = yield from _read_once(stores, waits_for_all)
    logs = [replace(each, incarnation="") for each in statuses.members.values()]
    if any(each != logs[0] for each in logs):
        return (yield from _read_once(stores, waits_for_all))
    return statuses


def _read_once(stores: tuple[str, ...], waits_for_all: bool) -> Procedure[StoreStatuses]:
    """Read each store's ``format`` object. Once two have returned one, the others get `_GRACE_S` seconds to answer."""

    def has_quorum(answers: Answers) -> bool:
        """Decide whether two stores have returned a ``format`` object, and that is enough."""
        return not waits_for_all and sum(isinstance(answer, bytes) for answer in answers.values()) >= QUORUM

    answers: Answers = yield FanOut(tuple(Read(store, object_keys.FORMAT) for store in stores), has_quorum, _GRACE_S)
    return classify_stores({store: answers.get(place) for place, store in enumerate(stores)})


def classify_stores(answers: Mapping[str, Answer]) -> StoreStatuses:
    """Sort the stores into members, empty stores and silent stores, by their answers to a read of ``format``."""
    members = {}
    uninitialised = []
    silent = {}
    for store, answer in answers.items():
        if isinstance(answer, bytes):
            try:
                members[store] = Format.decode(answer)
            except Damaged as damage:
                silent[store] = damage.message
        elif answer is ABSENT:
            uninitialised.append(store)
        else:
            silent[store] = answer.reason if isinstance(answer, Unknown) else "did not answer"
    return StoreStatuses(members, tuple(uninitialised), silent)
