"""Initialises a log, or finds the existing one: the ``format`` object on each store, and the wrapped key.

A new log needs all three stores: each has to answer, to be empty, and to pass the probe. A store that is silent could
hold an older log under the same prefix. An interrupted initialisation is completed later, as long as no epoch was ever
claimed. After the first claim, a store without ``format`` is new or has lost its data, and has to be filled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import combinations

from threefold.kernel.clock import Clock
from threefold.kernel.crypto import wrapped_keys
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, Refused, TooFewStores, Unavailable
from threefold.kernel.report import Report
from threefold.protect.reports.rollbacks import read_voters
from threefold.storage.kinds import Care, kind_of, prefixes_with
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.format_reader import read_confirmed_format, valid_format
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership
from threefold.storage.quorum.recovery_reader import agreed_format
from threefold.storage.quorum.store_status import Format, StoreStatuses, read_store_statuses
from threefold.storage.stores.confirm import KeyTaken, create_confirmed
from threefold.storage.stores.probe import probe
from threefold.storage.stores.store import ObjectStore, Page, Unknown

# What retention locks leave of a deleted log.
_LEFT_BEHIND = [each for each in prefixes_with(Care.LOCK | Care.LOCK_LATER) if not kind_of(each).may_precede_log]


@dataclass(frozen=True, slots=True)
class Log:
    """An existing log: its format, the stores that vote, and the stores that did not answer, with the reason."""

    format: Format
    members: tuple[str, ...]
    silent: Mapping[str, str]
    incarnations: Mapping[str, str]  # the id of each member's content, at the time when the log was opened
    membership: Membership = INITIAL_MEMBERSHIP  # the membership by which the stores were chosen
    rolled_back: Mapping[str, str] = field(default_factory=dict)  # the reason, for each store in an older state


@dataclass(frozen=True, slots=True)
class NewLog:
    """What a new log is created with: the primary's identity and segment size, and the wrapped master key."""

    system_identifier: int
    wal_segment_bytes: int
    wrapped_key: bytes | None


async def open_or_create_log(
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    report: Report,
    new: NewLog | None,
    membership: Membership = INITIAL_MEMBERSHIP,
) -> Log:
    """Find the log in the stores and which stores vote. If there is no log and ``new`` is given, create it first.

    Raises Refused or Unavailable, and BadInput if the log has another master key.
    """
    statuses = await read_voters(stores, keyring, clock)
    if new and len(statuses.members) < QUORUM and await is_uninitialised(stores, statuses):
        await _create_log(stores, statuses, keyring, clock, report, new)
        statuses = await Driver(stores, clock).run(read_store_statuses(tuple(stores)))
    agreed = agreed_format(statuses, keyring, QUORUM)
    await _key_can_be_recovered(stores, keyring)
    incarnations = {name: each.incarnation for name, each in statuses.members.items()}
    return Log(agreed, tuple(statuses.members), statuses.silent, incarnations, membership, statuses.rolled_back)


async def _key_can_be_recovered(stores: Mapping[str, ObjectStore], keyring: Keyring) -> None:
    """Require that two stores hold a rotated master key in wrapped form, before an epoch encrypts with that key.

    This host's key file may be lost in a disaster. Raises Refused if fewer than two stores hold the key, and
    Unavailable if that is unknown.
    """
    if keyring.key_id == keyring.founding:
        return  # for the first master key the settings say whether the stores hold it; `protect` warns if they do not
    found = await asyncio.gather(*(_wraps(store, keyring) for store in stores.values()))
    each = [bodies for bodies in found if bodies is not None]
    # A copy that is wrapped under an unknown key cannot be verified: it counts if two stores hold the same bytes.
    alike = {body for bodies in each for body in bodies if sum(body in others for others in each) >= QUORUM}
    sure = [any(body in alike or wrapped_keys.is_authentic(body, keyring) for body in bodies) for bodies in each]
    if sure.count(True) >= QUORUM:
        return
    if None in found:
        raise TooFewStores(f"too few stores answer to know whether two of them hold key {keyring.key_id} wrapped")
    raise Refused(
        f"fewer than two stores hold the master key {keyring.key_id}: if this host failed, the key could be lost",
        hint="threefold keys rotate --passphrase puts it there, under a new passphrase",
    )


async def _wraps(store: ObjectStore, keyring: Keyring) -> set[bytes] | None:
    """Return the wrapped keys in one store from which the current master key can be recovered.

    A wrapped key counts if it holds the current key, or names it under a later key. Returns None if the store does not
    answer.
    """
    page = await store.list(object_keys.WRAPPED)
    if not isinstance(page, Page):
        return None
    held: set[bytes] = set()
    for listed in page.objects:
        body = await store.read(listed.key)
        if isinstance(body, Unknown):
            return None
        with suppress(Damaged):
            if isinstance(body, bytes):
                info = wrapped_keys.describe(body)
                later = info.key_id not in keyring.ids and keyring.key_id in info.keys
                if later or wrapped_keys.contains_master_key(body, keyring, keyring.key_id):
                    held.add(body)
    return held


async def is_uninitialised(stores: Mapping[str, ObjectStore], statuses: StoreStatuses) -> bool:
    """Decide whether a new log may be created in these stores: all of them answer, and no epoch was ever claimed.

    Raises Unavailable if the answering stores are empty and another store is silent. Raises Refused if a store holds
    the remains of a log: an attacker or a wrong lifecycle rule deletes the objects without a retention lock, which are
    formats and claims. A new log over the remaining objects would hide them from every recovery.
    """
    if statuses.silent:
        if not statuses.members and statuses.uninitialised:
            silent = "; ".join(f"{name}: {why}" for name, why in statuses.silent.items())
            empty = " and ".join(statuses.uninitialised)
            raise Unavailable(
                f"there is no log on {empty} yet, and a new one needs all three stores ({silent})",
                hint="check that store's url, bucket and keys: `threefold check`",
            )
        return False
    claimed = False
    for name, store in stores.items():
        for prefix in (object_keys.EPOCHS, *_LEFT_BEHIND):
            page = await store.list(prefix, limit=1)
            if isinstance(page, Unknown):
                raise Unavailable(f"{name} does not answer: {page.reason}", hint="a new log needs all three stores")
            if page.objects and prefix != object_keys.EPOCHS and not statuses.members:
                raise Refused(
                    f"{name} holds {prefix}/ of a log, but no store holds its format object: it was damaged or deleted",
                    hint="nothing was changed; see what `threefold recover` finds, and protect under another prefix",
                )
            claimed = claimed or bool(page.objects)
    return not claimed


async def _create_log(
    stores: Mapping[str, ObjectStore],
    statuses: StoreStatuses,
    keyring: Keyring,
    clock: Clock,
    report: Report,
    new: NewLog,
) -> None:
    """Probe each empty store, and give it the wrapped master key and the ``format`` object of the new log.

    After an interrupted creation, the existing format is used. Raises Refused if a store fails the probe.
    """
    proofs = await asyncio.gather(*(probe(stores[name], clock) for name in statuses.uninitialised))
    for name, proof in zip(statuses.uninitialised, proofs, strict=True):
        if not proof.passed:
            failed = next(finding for finding in proof.findings if finding.is_fault)
            raise Refused(f"{name} may not vote: {failed.subject}: {failed.text}", hint=failed.remedy)
        report("store probed", store=name, create_p50_ms=round(proof.create_p50 * 1000, 1))
    await require_separate(stores, clock)
    for name, existing in statuses.members.items():  # a damaged reply must not be copied to the other stores
        if valid_format(await read_confirmed_format(stores[name])) != existing:
            raise Unavailable(f"{name} did not send the same format object again", hint="this is retried")
    ours = next(
        iter(statuses.members.values()),
        Format(new.system_identifier, keyring.founding, clock.new_id(), wal_segment_bytes=new.wal_segment_bytes),
    )
    for name in statuses.uninitialised:
        if (wrapped_key := new.wrapped_key) is not None:
            await create_confirmed(
                stores[name], object_keys.wrapped_key(wrapped_keys.describe(wrapped_key).key_id), wrapped_key
            )
        await admit(stores[name], ours, clock)
    report("log founded", system_identifier=ours.log, stores=", ".join(stores))


async def require_separate(stores: Mapping[str, ObjectStore], clock: Clock) -> None:
    """Raise Refused if one store shows an object that was written to another. One copy would then count as two.

    The settings cannot show that: a server can have two names, and a folder two paths. Raises Unavailable if a
    store does not answer.
    """
    key = f"probe/{clock.new_id()}/separate"
    answers = {name: await create_confirmed(store, key, name.encode()) for name, store in stores.items()}
    await asyncio.gather(*(store.delete([key]) for store in stores.values()))
    for name, answer in answers.items():
        if isinstance(answer, Unknown):
            raise Unavailable(f"{name} does not answer: {answer.reason}", hint="a new log needs all three stores")
    for first, second in combinations(stores, 2):
        if answers[second] == KeyTaken(first.encode()):
            raise Refused(
                f"stores {first} and {second} have the same location, which would hold both copies",
                hint="give each store its own bucket or folder, preferably on another server",
            )


async def admit(store: ObjectStore, log: Format, clock: Clock) -> None:
    """Give a store the log's ``format`` object with a new incarnation, so that it votes from the next epoch on.

    Raises Unavailable if the store does not answer.
    """
    body = replace(log, incarnation=clock.new_id()).encode()
    answer = await create_confirmed(store, object_keys.FORMAT, body)
    if isinstance(answer, Unknown):
        raise Unavailable(f"{store.name} did not accept the format object: {answer.reason}", hint="this is retried")


async def revoke(store: ObjectStore) -> bool:
    """Delete a store's ``format`` object, so that every process treats it as emptied. Returns whether that worked.

    The caller has just seen that the other two stores have kept their data. In a bucket with versions, the object
    gets a delete marker only if its version cannot be removed.
    """
    if await store.erase(object_keys.FORMAT) is None:
        return True
    is_still_there = isinstance(await store.read(object_keys.FORMAT), bytes)
    return is_still_there and await store.delete([object_keys.FORMAT]) is None
