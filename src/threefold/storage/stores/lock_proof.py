"""Tests whether a store protects locked objects, even against the credentials that the DRaaS server uses.

The test creates a small object with a retention lock of one minute. Then it tries what an attacker with stolen
credentials would try: delete the object permanently, shorten its lock, overwrite it, and delete it normally. The store
must refuse each request, or at least keep the locked content.

Two kinds of store pass. A store without versioning (such as `threefold storage serve`) refuses the requests, and the
object stays readable. A store with versioning (AWS) refuses to delete the locked version, but accepts a normal delete
and adds a delete marker. Then no data is lost, but objects can be *hidden* until `threefold store unhide` has run. The
result reports this.

The object remains after the test, because it is locked. The next test deletes it.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, TypeGuard

from threefold.kernel.clock import Clock
from threefold.storage.stores.probe import RetryingStore
from threefold.storage.stores.store import CreateResult, Locked, NotLocked, ObjectStore, Page, Unknown

PERIOD: Final = timedelta(seconds=60)
_PREFIX: Final = "probe/locks"
_TOLERANCE: Final = timedelta(seconds=2)
_SETUP_HINT: Final = (
    "enable Object Lock on the bucket, and allow these credentials to put and get an object's retention "
    "(docs/howto/survive-an-attack.md); or set `lock = false` for this store"
)
_GOVERNANCE_HINT: Final = (
    'set mode = "compliance", or remove the permission to bypass governance retention from these credentials'
)
_NO_PROTECTION_HINT: Final = (
    "locks on this store protect nothing: set `lock = false` for it, and lock the other two stores"
)


@dataclass(frozen=True, slots=True)
class LockProof:
    """The result of testing the retention locks of one store.

    ``locked`` means that locked objects cannot be destroyed. ``hides`` means that a normal delete can still hide them.
    """

    store: str
    locked: bool
    detail: str
    hint: str = ""
    hides: bool = False
    unanswered: bool = False  # the test says nothing about the locks


async def probe_lock(store: ObjectStore, clock: Clock) -> LockProof:  # noqa: C901, PLR0911, PLR0912 - the steps of the proof, in their order
    """Test whether the store keeps a locked object when it is asked to delete, overwrite or unlock it.

    The test takes about ten requests. Store failures are reported in the result and not raised.
    """
    store = RetryingStore(store, clock)
    await _delete_old_objects(store)
    key, body = f"{_PREFIX}/{clock.new_id()}", b"may not be deleted for a minute"
    until = clock.now() + PERIOD

    def failed(detail: str, hint: str = _NO_PROTECTION_HINT) -> LockProof:
        """Return the result for a store whose locks were not proven, with the reason in ``detail``."""
        return LockProof(store.name, locked=False, detail=detail, hint=hint)

    made = await store.create_locked(key, body, until)
    if _is_unanswered(made):
        return _unproven(store, made)
    if made is not CreateResult.CREATED:
        return failed(f"it refuses locks ({made.reason if isinstance(made, Unknown) else made.value})", _SETUP_HINT)
    held = await store.locked_until(key)
    if _is_unanswered(held):
        return _unproven(store, held)
    if not isinstance(held, datetime):
        return failed(
            f"it does not report the lock ({held.reason})"
            if isinstance(held, Unknown)
            else "it accepted the lock, but the object is not locked",
            _SETUP_HINT,
        )
    if held < until - _TOLERANCE:
        return failed(f"its lock ends at {held:%H:%M:%S}, not at {until:%H:%M:%S} UTC")
    erased = await store.erase(key)
    if not isinstance(erased, Locked):
        return failed("a locked object was deleted") if erased is None else _unproven(store, erased)
    shortened = await store.lock(key, clock.now() + _TOLERANCE)
    if _is_unanswered(shortened):
        return _unproven(store, shortened)
    if shortened is None:
        if isinstance(left := await store.locked_until(key), Unknown):
            return _unproven(store, left)
        if not _is_locked_until(left, until):
            return failed("a lock was shortened", _GOVERNANCE_HINT)
    changed = ""
    for change, what in ((_overwrite, "overwritten"), (_delete, "deleted")):
        await change(store, key)
        if isinstance(found := await store.read(key), Unknown):
            return _unproven(store, found)
        if found != body:
            changed = changed or what
    if changed and not erased.version:
        return failed(f"a locked object was {changed}")
    if changed:
        return LockProof(
            store.name,
            locked=True,
            hides=True,
            detail="locked: deletion refused; but the bucket is versioned, so a normal delete hides an object",
            hint="`threefold store unhide` restores hidden objects (docs/howto/survive-an-attack.md)",
        )
    return LockProof(store.name, locked=True, detail="locked: deletion refused")


def _is_unanswered(answer: object) -> TypeGuard[Unknown]:
    """Decide whether a request about a lock has failed without the store's refusal of it."""
    return isinstance(answer, Unknown) and not isinstance(answer, NotLocked)


def _unproven(store: ObjectStore, answer: Unknown) -> LockProof:
    """Return the result after a request without an answer, which says nothing about the lock (invariant 7)."""
    detail = f"its locks could not be tested, because a request failed ({answer.reason})"
    return LockProof(
        store.name,
        locked=False,
        detail=detail,
        hint="check the store and its permissions, then try again",
        unanswered=True,
    )


def _is_locked_until(held: datetime | None, until: datetime) -> bool:
    """Return whether the store's answer ``held`` shows a lock that lasts to ``until``, within the tolerance."""
    return isinstance(held, datetime) and held >= until - _TOLERANCE


async def _overwrite(store: ObjectStore, key: str) -> None:
    """Try to overwrite the locked test object. The caller reads the object to see the effect."""
    await store.write(key, b"overwritten")


async def _delete(store: ObjectStore, key: str) -> None:
    """Try to delete the locked test object normally. The caller reads the object to see the effect."""
    await store.delete([key])


async def _delete_old_objects(store: ObjectStore) -> None:
    """Delete the objects of earlier tests whose locks have ended."""
    page = await store.list(_PREFIX)
    if isinstance(page, Page) and page.objects:
        await store.delete([listed.key for listed in page.objects])
