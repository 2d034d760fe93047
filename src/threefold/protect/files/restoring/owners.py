"""Translates the stored owners, ACLs and set-id bits of a version to the accounts of this machine."""

from __future__ import annotations

import grp
import os
import pwd
import stat
from collections.abc import Callable
from enum import StrEnum
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from threefold.protect.files.restoring.result import Renumbering
from threefold.protect.files.sources.volumes import is_volume, is_volume_path
from threefold.storage.files import attributes
from threefold.storage.files.attributes import Account
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.version import Flag, Kind, Version, shown

_OMITTED: Final = attributes.pack({attributes.LEFT_OUT: b"its ACLs and attributes"})


class OwnerRule(StrEnum):
    """Says what a restored file keeps if its owner's name has another number here: the name, or the number."""

    NAME = "name"
    NUMBER = "number"


class Attributes(NamedTuple):
    """The mode, owner, time and extended attributes that a restored entry gets, with the numbers of this machine.

    ``extended`` is packed. It is None if the version does not say which extended attributes the entry had.
    """

    mode: int
    uid: int
    gid: int
    mtime_ns: int
    extended: bytes | None = None


def default_rule(catalogue: Catalogue, target: Path) -> OwnerRule:
    """Choose whether owners are restored by name or by number, when neither the settings nor an option say so.

    The rule that the agent has recorded with the set's root comes first. Otherwise a container's volume keeps its
    numbers, and any other set its names. Blocks.
    """
    flags = next((each.flags for each in reversed(catalogue.versions(b"")) if each.kind), 0)
    if flags & Flag.OWNERS_BY_NAME:
        return OwnerRule.NAME
    by_number = flags & Flag.OWNERS_BY_NUMBER or is_volume_path(catalogue.source) or is_volume(target)
    return OwnerRule.NUMBER if by_number else OwnerRule.NAME


class Owners:
    """Finds the accounts of this machine for the owners in one restore. For one thread at a time.

    ``rule`` is called only if a name has another number here, and ``renumbered`` lists those names. ``unknown`` has the
    names that this machine lacks.
    """

    def __init__(self, rule: Callable[[], OwnerRule]) -> None:
        self.unknown: set[str] = set()
        self.renumbered: list[Renumbering] = []
        self._rule = rule
        self._found: dict[tuple[str, int, bytes], tuple[int, bool]] = {}
        self._extended = lru_cache(64)(self._translated)

    @cached_property
    def by_number(self) -> bool:
        """Return whether the stored numbers are kept where a name has another number on this machine."""
        return self._rule() is OwnerRule.NUMBER

    def attributes(self, version: Version) -> Attributes:
        """Return the mode, owner, time and extended attributes that a version gets on this machine.

        A file gets privileges (set-id bits, capabilities) only for a number that has the stored name here, because the
        number may belong to another account.
        """
        uid, same_user = self._number("user", version.uid, version.user)
        gid, same_group = self._number("group", version.gid, version.group)
        mode = stat.S_IMODE(version.mode)
        if version.kind is Kind.FILE:
            mode &= ~(stat.S_ISUID * (not same_user) | stat.S_ISGID * (not same_group))
        extended = b"" if version.flags & Flag.ATTRIBUTES_READ else None
        if version.flags & Flag.ATTRIBUTES_OMITTED:
            extended = _OMITTED
        elif version.attributes:
            extended = self._extended(version.attributes, privileged=same_user and same_group)
        return Attributes(mode, uid, gid, version.mtime_ns, extended)

    def _translated(self, packed: bytes, *, privileged: bool) -> bytes:
        """Rewrite packed extended attributes for this machine: the accounts in the ACLs get their numbers here.

        Without ``privileged``, a capability is removed, and listed as left out.
        """
        stored = attributes.unpack(packed)

        def number_of(account: Account) -> int:
            """Return the number that an account of an ACL gets here, by the name that was stored with it."""
            return self._number(*account, stored.get(account.key, b""))[0]

        items = {name: value for name, value in stored.items() if attributes.is_stored(name)}
        items |= {name: attributes.renumbered(items[name], number_of) for name in attributes.ACLS if name in items}
        left_out = [stored[attributes.LEFT_OUT]] if attributes.LEFT_OUT in stored else []
        if not privileged and items.pop(attributes.CAPABILITY, None) is not None:
            left_out.append(attributes.CAPABILITY)
        return attributes.pack(items | {attributes.LEFT_OUT: b"\0".join(left_out)} if left_out else items)

    def _number(self, kind: str, stored: int, name: bytes) -> tuple[int, bool]:
        """Return the number that a stored user or group gets here, and whether that number has the stored name here.

        ``kind`` is "user" or "group". A name that is unknown or has another number is noted for the result.
        """
        if (key := (kind, stored, name)) not in self._found:
            here = _number_of_name(kind, name)
            if here is None and name:
                self.unknown.add(f"{kind} {shown(name)}")
            if here is None or here == stored:
                self._found[key] = stored, here == stored
            else:
                self.renumbered.append(Renumbering(kind, shown(name), stored, here, kept=self.by_number))
                self._found[key] = (stored, False) if self.by_number else (here, True)
        return self._found[key]


def _number_of_name(kind: str, name: bytes) -> int | None:
    """Look up the number of a "user" or a "group" on this machine, or return None for an unknown name."""
    text = os.fsdecode(name)
    try:
        return pwd.getpwnam(text).pw_uid if kind == "user" else grp.getgrnam(text).gr_gid
    except KeyError:
        return None
