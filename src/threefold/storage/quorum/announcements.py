"""``members/{generation}``: announces a membership change to processes that do not read the log. Pure.

Readers of the log find the membership in slot 0 (membership.py). The journal of switches and the intakes also need a
decision of two stores, and reading a slot 0 for each of them would be slow. So when a replacement has started, its
announcement is put on both remaining stores, *before* the joining store is filled for the last time. A process that has
written to two stores of the old membership then checks both for an announcement of a newer generation:

- If there is none, the objects that it wrote were there before the announcement. So the last filling copies them to the
  joining store, and the result is valid.
- If there is one, the result is discarded, and the process starts again with the current stores.

The announcement is encrypted, with its object key as associated data. A damaged one is neither taken as a change nor as
the absence of one. Its bytes depend only on the change and the key in force, so every process writes the same object.
If the process that made the change failed before writing it, the announcement is written by the next DRaaS server that
finds the membership in the log, and by the one that starts the last filling of the joining store.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Final

from threefold.kernel.crypto.keys import NONCE_BYTES, Keyring, digest, outdated_key_file
from threefold.kernel.crypto.sealed_document import DocumentFormat, seal_object
from threefold.kernel.errors import Damaged, Unavailable, UnknownMasterKey
from threefold.storage.quorum.constants import MAX_DAMAGED_READS, QUORUM, STORES
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership, decode_membership, encode_membership
from threefold.storage.quorum.object_keys import announcement_key
from threefold.storage.quorum.requests import Answer, Answers, Create, FanOut, Pause, Procedure, Read
from threefold.storage.quorum.slot_view import GRACE_S
from threefold.storage.stores.store import ABSENT

_FORMAT: Final = DocumentFormat("notice")
_RETRY_PAUSE_S: Final = 0.3
_GRACE_FOUR_STORES_S: Final = 1.0


def newest_announcement(stores: Iterable[str], keyring: Keyring) -> Procedure[Membership]:
    """Return the newest membership that any of these stores announces, or `INITIAL_MEMBERSHIP` if none does.

    The procedure retries until two stores answer. Of four stores, two can be the leaving and the joining one, which may
    lack the announcement. So with four stores, the grace period for the other answers is longer.

    Raises BadInput if two stores have an announcement encrypted with a master key that is not in the keyring.
    """
    names, now = tuple(stores), INITIAL_MEMBERSHIP
    grace = GRACE_S if len(names) <= STORES else _GRACE_FOUR_STORES_S

    def decided(answers: Answers) -> bool:
        """Decide whether two stores have either returned the next announcement intact or reported it absent."""
        absent = sum(answer is ABSENT for answer in answers.values())
        readable = sum(find_announcement([answer], key, keyring) is not None for answer in answers.values())
        return absent + readable >= QUORUM

    while True:
        key = announcement_key(now.generation + 1)
        answers: Answers = yield FanOut(tuple(Read(store, key) for store in names), decided, grace)
        found = find_announcement(answers.values(), key, keyring)
        if found is not None:
            now = found
        elif decided(answers):
            return now
        else:  # a store without a valid answer may have one (invariant 7)
            yield Pause(_RETRY_PAUSE_S)


def find_announcement(answers: Iterable[Answer], key: str, keyring: Keyring) -> Membership | None:
    """Return the membership in the first undamaged answer to a read of the announcement ``key``, or None.

    Raises BadInput if two stores have an announcement that is encrypted with a master key that is not in the keyring:
    the key file is then out of date. A single such answer counts as damaged.
    """
    others: list[str] = []
    for answer in answers:
        if isinstance(answer, bytes):
            try:
                return decode_announcement(answer, key, keyring)
            except UnknownMasterKey as other:
                others.append(other.key_id)
            except Damaged:
                continue
    if len(others) >= QUORUM:
        raise outdated_key_file(others[0], keyring)
    return None


def put_announcement(membership: Membership, keyring: Keyring, *, on: Sequence[str] = ()) -> Procedure[None]:
    """Write the announcement of ``membership`` to both remaining stores, and retry until both return it.

    The third store gets its copy when it is filled. ``on`` names the stores to write to instead, for the case that a
    further change with other remaining stores has started.

    Raises Unavailable if a store has a damaged object in the announcement's place. That object is not deleted and
    written again, because a delayed delete could remove the new object.
    """
    body, key = encode_announcement(membership, keyring), announcement_key(membership.generation)
    lacking = list(on) or [store for store in membership.stores if store != membership.joining]
    damaged_reads = 0
    while lacking:
        yield FanOut(tuple(Create(store, key, body) for store in lacking))
        answers: Answers = yield FanOut(tuple(Read(store, key) for store in lacking))
        answer_of = {store: answers.get(place) for place, store in enumerate(lacking)}
        lacking = [store for store in lacking if find_announcement([answer_of[store]], key, keyring) != membership]
        damaged = [store for store in lacking if isinstance(answer_of[store], bytes)]
        damaged_reads = damaged_reads + 1 if damaged else 0
        if damaged_reads >= MAX_DAMAGED_READS:
            raise Unavailable(
                f"{key} is damaged on {' and '.join(damaged)}, so the change of the stores cannot be announced there",
                hint="delete this object there manually; it is then written again",
            )
        if lacking:
            yield Pause(_RETRY_PAUSE_S)


def encode_announcement(membership: Membership, keyring: Keyring) -> bytes:
    """Return the encrypted object that announces ``membership``.

    Without encryption, one faulty store could stop all processes with a false announcement. The nonce is derived from
    the plaintext, as in SIV, so that every process creates the same bytes.
    """
    plain = json.dumps(encode_membership(membership), sort_keys=True).encode()
    nonce = digest(keyring.subkey("notice nonce") + plain)[:NONCE_BYTES]
    return seal_object(plain, _FORMAT.purpose, announcement_key(membership.generation), keyring, nonce)


def decode_announcement(body: bytes, key: str, keyring: Keyring) -> Membership:
    """Decrypt an announcement and check it against its object key. Raises Damaged."""
    found = _FORMAT.open(body, key, keyring, decode_membership)
    if announcement_key(found.generation) != key:
        raise Damaged(f"{key} contains the announcement of another generation")
    return found
