"""Verifies that a version was written with the master key, for this object key.

Three kinds of object are plain text, and can only be checked for their form: ``format``, the claims of epochs, and
wrapped keys of version 1.
"""

from __future__ import annotations

from threefold.kernel.crypto import wrapped_keys
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, UnknownMasterKey
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.objects import Codec, Header, ObjectKind, claimed_log
from threefold.storage.quorum.store_status import Format
from threefold.storage.verification import verify_object


def verify(key: str, body: bytes, keyring: Keyring) -> None:
    """Check that ``body`` is an object that this system wrote under ``key``.

    Raises Damaged, or its subclass UnknownMasterKey.
    """
    prefix = key.partition("/")[0]
    if prefix == object_keys.WRAPPED:
        _verify_wrapped_key(key, body, keyring)
    elif key == object_keys.FORMAT:
        if (found := format_in(body)) is None or found.key_id != keyring.founding:
            raise Damaged("the format object is invalid")
    else:
        codec = Codec(keyring, claimed_log(body))
        verify_object(key, body, keyring, codec, segment_bytes=object_keys.SEGMENT_BYTES)
        if prefix == object_keys.TIMELINES and key != object_keys.timeline_key(object_keys.last_number(key) or 0):
            raise Damaged(f"{key} is not the key of a timeline")


def header_in(body: bytes, keyring: Keyring) -> Header | None:
    """Return the authenticated header of an entry, a seal or a segment; None if ``body`` has none."""
    try:
        return Codec(keyring, claimed_log(body)).open_header(body)
    except Damaged:
        return None


def segment_header(key: str, start: bytes, keyring: Keyring) -> Header | None:
    """Return the authenticated header in a version's first bytes if it is that of the segment ``key``."""
    header = header_in(start, keyring)
    if header is None or header.kind is not ObjectKind.SEGMENT:
        return None
    return (
        header if key == object_keys.segment_key(header.timeline, header.start // object_keys.SEGMENT_BYTES) else None
    )


def format_in(body: bytes) -> Format | None:
    """Parse a format object. Return None unless it has the form that Threefold writes."""
    try:
        found = Format.decode(body)
    except (Damaged, RecursionError):
        return None
    numbers = all(type(each) is int for each in (found.log, found.wal_segment_bytes))
    texts = isinstance(found.key_id, str) and isinstance(found.incarnation, str)
    return found if numbers and texts and found.segment_bytes == object_keys.SEGMENT_BYTES else None


def _verify_wrapped_key(key: str, body: bytes, keyring: Keyring) -> None:
    """Check that a wrapped key belongs to this system and this object key, and is authentic.

    A wrapped key of version 1 cannot be authenticated. Raises Damaged, or its subclass UnknownMasterKey.
    """
    info = wrapped_keys.describe(body)
    if info.key_id != object_keys.wrapped_master_key_id(key) or info.keys[0] != keyring.founding:
        raise Damaged(f"{key} contains another wrapped key")
    if info.key_id not in keyring.ids:
        raise UnknownMasterKey(info.key_id)
    if not info.first and not wrapped_keys.is_authentic(body, keyring):
        raise Damaged(f"{key} was not written with the master key")
