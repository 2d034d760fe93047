"""Verifies that an object is valid for its key, and decides which entries are part of the log. Pure.

An object is verified before it is copied to another store: an object is never overwritten, so a damaged copy would stay
(invariant 6).
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping

from threefold.kernel.crypto import wrapped_keys
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.announcements import decode_announcement
from threefold.storage.quorum.bundles import key_of_bundle
from threefold.storage.quorum.history import History, wal_of
from threefold.storage.quorum.history_files import open_history
from threefold.storage.quorum.objects import Codec, LogObject, ObjectKind

EntryFilter = Callable[[int, int], bool]

_BY_CODEC = (f"{object_keys.LOG}/", f"{object_keys.WAL}/", f"{object_keys.BUNDLES}/")


def check_log_object(
    key: str, body: bytes, keyring: Keyring, codec: Codec, *, segment_bytes: int = object_keys.SEGMENT_BYTES
) -> LogObject | None:
    """Verify an object against its key. Raises Damaged if it is invalid or belongs to another key.

    Returns the decoded object for entries, seals, segments and bundles, and None for all others. Claims and wrapped
    keys are not encrypted with the master key, so of those only the format and the key id are checked.
    """
    if key.startswith(_BY_CODEC):
        found = codec.open(body)
        header = found.header
        if header.kind is ObjectKind.SEGMENT:
            expected_key = object_keys.segment_key(header.timeline, header.start // segment_bytes)
        elif header.kind is ObjectKind.BUNDLE:
            expected_key = key_of_bundle(found, is_short=object_keys.short_bundle_of(key) is not None)
        else:
            expected_key = object_keys.slot_key(header.epoch, header.slot)
        if key != expected_key:
            raise Damaged(f"{key} contains the object of another key, {expected_key}")
        if header.kind not in {ObjectKind.SEAL, ObjectKind.BUNDLE} and len(wal_of(found)) != header.end - header.start:
            raise Damaged(f"the size of the WAL in {key} differs from the size in its header")
        return found
    if key.startswith(f"{object_keys.TIMELINES}/"):
        open_history(keyring, object_keys.last_number(key) or 0, body)
    elif key.startswith(f"{object_keys.EPOCHS}/"):
        _field(key, body, "writer")
    elif key.startswith(f"{object_keys.MEMBERS}/"):
        decode_announcement(body, key, keyring)
    elif key.startswith(f"{object_keys.WRAPPED}/") and wrapped_keys.describe(
        body
    ).key_id != object_keys.wrapped_master_key_id(key):
        raise Damaged(f"{key} contains the wrapped key of another key id")
    return None


def entry_filter(spans: History, epoch: int, settled_slot: Callable[[], int]) -> EntryFilter:
    """Return a function of an epoch and a slot that decides whether the entry there is part of the log.

    In a finished epoch, the entries up to the last slot of its span are. In the current ``epoch``, those up to the last
    settled slot are, which ``settled_slot`` returns.
    """
    last_slots: Mapping[int, int] = {span.epoch: span.last_slot for span in spans}

    def counts(of_epoch: int, slot: int) -> bool:
        """Decide whether the entry in this slot of this epoch is part of the log."""
        if of_epoch == epoch:
            return slot <= settled_slot()
        return slot <= last_slots.get(of_epoch, -1)

    return counts


def fits_slot(found: LogObject, counts: EntryFilter) -> bool:
    """Decide whether the entry or seal ``found`` may be copied into its slot on a store where that slot is empty.

    ``counts`` says which slots are part of the log. In such a slot, a seal would block the entry's second copy, so only
    the entry is allowed. In all other slots only seals are allowed.
    """
    return counts(found.header.epoch, found.header.slot) is not found.is_seal


def _field(key: str, body: bytes, name: str) -> str:
    """Return the field ``name`` of the JSON object ``body``.

    Raises Damaged, naming ``key``, if there is no such field.
    """
    try:
        return str(json.loads(body)[name])
    except (ValueError, KeyError, TypeError):
        raise Damaged(f"{key} is invalid") from None
