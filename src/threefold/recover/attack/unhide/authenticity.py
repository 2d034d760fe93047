"""Verifies that a version was written with this system's master key, for this object key.

Three kinds of object are plain text, and can only be checked for their form: ``format``, the claims of epochs, and
wrapped keys of version 1.

The master keys are opened from the hidden wrapped keys, and checked against the stores' log. With the keys of another
system no version would be authentic, and every object would get a delete marker.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final

from threefold.kernel.crypto import wrapped_keys
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Opener, UnsuitedOpener
from threefold.kernel.errors import BadInput, Damaged, NotFound, Refused, ThreefoldError, UnknownMasterKey
from threefold.recover.attack.unhide.version_rules import contents, from_moment
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.objects import HEADER_BYTES, Codec, Header, ObjectKind, claimed_log
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.bucket_versions import BucketVersions, RequestFailed
from threefold.storage.stores.object_version import History, ObjectVersion
from threefold.storage.verification import verify_object

MAY_BE_PLAIN_TEXT: Final = (object_keys.FORMAT, f"{object_keys.EPOCHS}/", f"{object_keys.WRAPPED}/")
_MAX_BYTES: Final = 2**20
_MAX_FAILURES_AFTER_SUCCESS: Final = 32  # each takes a third of a second, and an attacker can add any number
_SINCE_HINT: Final = "add --since with a time after the newer log began, and before the attack"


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


@dataclass(slots=True)
class LogIdentity:
    """What one store says about its log, in all versions. Nothing of it is authenticated yet."""

    formats: list[Format] = field(default_factory=list)
    wrapped: dict[bytes, ObjectVersion] = field(default_factory=dict)  # each well-formed body, with its oldest version


async def read_identity(bucket: BucketVersions, since: datetime | None) -> LogIdentity:
    """Read the versions of a store's format object and wrapped keys, which say whose log the store holds.

    Raises NoVersions or Unavailable.
    """
    found = LogIdentity()
    histories = [await bucket.history(object_keys.FORMAT), *(await bucket.folder(f"{object_keys.WRAPPED}/")).histories]
    async for version, body in _readable(bucket, _small_versions(histories, since)):
        await bucket.confirm(version, body)  # without a wrapped key, the objects under its master key would seem false
        if version.key == object_keys.FORMAT:
            found.formats += filter(None, [format_in(body)])
        else:
            with suppress(Damaged):
                wrapped_keys.describe(body)
                found.wrapped.setdefault(body, version)
    return found


async def open_keyring(identities: Sequence[LogIdentity], opener: Opener) -> Keyring:
    """Return the master keys of all versions of wrapped keys that ``opener`` opens.

    The oldest are tried first, because those of an attacker are newer. Raises WrongOpener, NotFound or Refused.
    """
    dated = sorted((version.at, body) for each in identities for body, version in each.wrapped.items())
    opened: list[Keyring] = []
    errors: list[ThreefoldError] = []
    tries_left = _MAX_FAILURES_AFTER_SUCCESS
    for body in dict.fromkeys(body for _, body in dated):
        if tries_left and not any(wrapped_keys.describe(body).key_id in each.ids for each in opened):
            try:
                opened.append(await asyncio.to_thread(wrapped_keys.unwrap, body, opener))
            except ThreefoldError as error:
                errors.append(error)
                tries_left -= bool(opened) and not isinstance(error, UnsuitedOpener)
    if opened:
        return _joined(opened, {form.key_id for each in identities for form in each.formats})
    if errors:
        raise min(errors, key=lambda error: isinstance(error, UnsuitedOpener))
    raise NotFound(
        "no version of a wrapped master key is in these stores",
        hint="check the stores' urls and the system's name, or use settings with the key file",
    )


def require_log(identities: Sequence[LogIdentity]) -> None:
    """Check that a store has or had a log at this prefix. Raises NotFound."""
    if not any(each.formats or each.wrapped for each in identities):
        raise NotFound(
            "these stores have no version of a format object or of a wrapped key",
            hint="check the stores' urls and the system's name",
        )


def require_own_keyring(identities: Sequence[LogIdentity], keyring: Keyring) -> None:
    """Check that a format object or a wrapped key names the first master key. Raises BadInput."""
    named = {form.key_id for each in identities for form in each.formats}
    named |= {wrapped_keys.describe(body).keys[0] for each in identities for body in each.wrapped}
    if keyring.founding not in named:
        raise BadInput(
            f"wrong key file: its first master key is {keyring.founding}, that of the log is {min(named)}",
            hint="use the key file that `threefold init` wrote, or the passphrase of this log",
        )


async def require_one_log(
    bucket: BucketVersions, identity: LogIdentity, keyring: Keyring, since: datetime | None
) -> None:
    """Check that the versions are not those of two logs with one master key, of which the older would win.

    Format objects that name two logs prove nothing, because an attacker can write one. Raises Refused, Unavailable.
    """
    if len({form.log for form in identity.formats if form.key_id == keyring.founding}) < 2:
        return
    histories = await bucket.tree(f"{object_keys.WAL}/")
    for epoch in (await bucket.folder(f"{object_keys.LOG}/")).folders:
        histories.append(await bucket.history(f"{epoch}{0:012x}"))
    logs = set()
    versions = [each for history in histories for each in contents(from_moment(history, since))]
    async for _, start in _readable(bucket, versions, HEADER_BYTES):
        if header_in(start, keyring) is not None:
            logs.add(claimed_log(start))
        if len(logs) > 1:
            raise Refused(f"{bucket.name} has versions of two logs under one prefix", hint=_SINCE_HINT)


async def _readable(
    bucket: BucketVersions, versions: Sequence[ObjectVersion], length: int | None = None
) -> AsyncIterator[tuple[ObjectVersion, bytes]]:
    """Read the versions, and skip those that their writer has made unreadable. Raises if that is all of them."""
    refusals = []
    for version in versions:
        try:
            yield version, await bucket.read(version, length=length)
        except RequestFailed as error:
            if not error.is_unreadable and not error.is_denied:
                raise
            refusals.append(error)
    if refusals and len(refusals) == len(versions):
        raise refusals[0]


def _small_versions(histories: Sequence[History], since: datetime | None) -> list[ObjectVersion]:
    """Return the versions, from the one current at ``since``, that are small enough for a format or a key."""
    return [each for history in histories for each in contents(from_moment(history, since)) if each.size <= _MAX_BYTES]


def _joined(opened: list[Keyring], in_formats: set[str]) -> Keyring:
    """Merge the opened keyrings into one. Raises Refused if they belong to two systems.

    If a format object names the first key of some keyrings (``in_formats``), only these count.
    """
    own = [each for each in opened if each.founding in in_formats] or opened
    if len({each.founding for each in own}) > 1:
        raise Refused("the stores have versions of two systems with the same passphrase", hint=_SINCE_HINT)
    own.sort(key=lambda keyring: (-len(keyring.ids), keyring.ids))
    return Keyring(*dict.fromkeys(master for keyring in own for master in keyring.masters()))
