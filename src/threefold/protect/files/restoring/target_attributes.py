"""Gives restored entries their owners, modes, times and extended attributes, and counts what the target refuses.

The stored owners, ACLs and set-id bits of a version are first translated to the accounts of this machine.
"""

from __future__ import annotations

import errno
import grp
import os
import pwd
import stat
import threading
from collections.abc import Callable
from contextlib import suppress
from enum import StrEnum
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from threefold.protect.files.restoring.restore_result import MAX_LISTED, Renumbering, Restored
from threefold.protect.files.restoring.target_disk import NOT_ALLOWED
from threefold.protect.files.sources import xattrs
from threefold.protect.files.sources.mounts import is_volume, is_volume_path
from threefold.storage.files import extended_attributes as attributes
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.extended_attributes import AclAccount
from threefold.storage.files.file_version import Flag, Kind, Version, shown

_OMITTED: Final = attributes.pack({attributes.LEFT_OUT: b"its ACLs and attributes"})

_SET_ID: Final = stat.S_ISUID | stat.S_ISGID


class OwnerRule(StrEnum):
    """Says what a restored file keeps if its owner's name has another number here: the name, or the number."""

    NAME = "name"
    NUMBER = "number"


class TargetAttributes(NamedTuple):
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


class OwnerMapping:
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

    def attributes(self, version: Version) -> TargetAttributes:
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
        return TargetAttributes(mode, uid, gid, version.mtime_ns, extended)

    def _translated(self, packed: bytes, *, privileged: bool) -> bytes:
        """Rewrite packed extended attributes for this machine: the accounts in the ACLs get their numbers here.

        Without ``privileged``, a capability is removed, and listed as left out.
        """
        stored = attributes.unpack(packed)

        def number_of(account: AclAccount) -> int:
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


class AttributeWriter:
    """Sets the attributes of restored entries, and counts in ``result`` what the target refuses.

    It is thread-safe, and its methods raise OSError.
    """

    def __init__(self, result: Restored) -> None:
        self._result = result
        self._lock = threading.Lock()

    def add_counts(self, other: Restored) -> None:
        """Add to the result the owners and attributes that the target has refused to a worker process."""
        with self._lock:
            self._result.wrong_owners += other.wrong_owners
            self._result.without_set_id += other.without_set_id
            lacking = self._result.without_attributes
            lacking.count += other.without_attributes.count
            lacking.first += other.without_attributes.first[: MAX_LISTED - len(lacking.first)]

    def count_lost_bits(self, wanted: int, given: int) -> None:
        """Count an entry in the result if the mode ``given`` lacks a setuid or setgid bit of the mode ``wanted``."""
        if wanted & ~given & _SET_ID:
            with self._lock:
                self._result.without_set_id += 1

    def apply(self, descriptor: int, wanted: TargetAttributes, path: bytes | None) -> None:
        """Give an open file or folder its owner, extended attributes, mode and time, as far as this user may.

        An entry with another owner gets no set-id bits, which would grant that owner's rights, and no capabilities.
        ``path`` names the entry in the result; with None, no refusal is counted.
        """
        mode, owned = wanted.mode, True
        try:
            os.fchown(descriptor, wanted.uid, wanted.gid)
        except OSError as error:
            self._refuse(error, counted=path is not None)
            mode, owned = mode & ~_SET_ID, False
            with suppress(OSError):
                os.fchown(descriptor, -1, wanted.gid)
            if os.geteuid() not in {0, os.fstat(descriptor).st_uid}:
                return  # an existing folder of another user
        if wanted.extended is not None:
            mode = self._apply_extended(descriptor, wanted.extended, mode, path, owned=owned)
        self._apply_mode_and_time(descriptor, wanted, mode, path)

    def apply_beside_own(self, descriptor: int, wanted: TargetAttributes, names: list[bytes], path: bytes) -> None:
        """Correct the owner, mode and time of a file that keeps its own extended attributes, which the stores lack.

        ``names`` lists those attributes. An ACL includes the mode, so a file with one keeps its permissions. Each
        chown(2) removes a capability, so only a wrong owner is changed.
        """
        found = os.fstat(descriptor)
        mode = wanted.mode & ~0o777 | found.st_mode & 0o777 if attributes.ACCESS_ACL in names else wanted.mode
        same_owner = (found.st_uid, found.st_gid) == (wanted.uid, wanted.gid)
        if same_owner and (stat.S_IMODE(found.st_mode), found.st_mtime_ns) == (mode, wanted.mtime_ns):
            return
        if same_owner and os.geteuid() in {0, found.st_uid}:
            self._apply_mode_and_time(descriptor, wanted, mode, path)
            return
        self.apply(descriptor, wanted._replace(mode=mode, extended=None), path)
        if attributes.CAPABILITY in names and attributes.CAPABILITY not in xattrs.names_of(descriptor):
            with self._lock:
                self._result.without_attributes.add(path, _described((attributes.CAPABILITY, "")))

    def apply_to_link(self, folder: int, name: bytes, wanted: TargetAttributes) -> None:
        """Give the symbolic link ``name`` in ``folder`` its owner and time, without following it."""
        try:
            os.chown(name, wanted.uid, wanted.gid, dir_fd=folder, follow_symlinks=False)
        except OSError as error:
            self._refuse(error, counted=True)
        os.utime(name, ns=(wanted.mtime_ns, wanted.mtime_ns), dir_fd=folder, follow_symlinks=False)

    def _apply_mode_and_time(self, descriptor: int, wanted: TargetAttributes, mode: int, path: bytes | None) -> None:
        """Set ``mode`` and the wanted mtime on an open entry.

        Set-id bits that are refused are left out, and counted.
        """
        try:
            os.fchmod(descriptor, mode)
        except PermissionError:  # as in a service with RestrictSUIDSGID
            os.fchmod(descriptor, mode & ~_SET_ID)
        if path is not None and wanted.mode & _SET_ID:
            self.count_lost_bits(wanted.mode, os.fstat(descriptor).st_mode)
        os.utime(descriptor, ns=(wanted.mtime_ns, wanted.mtime_ns))

    def _apply_extended(self, descriptor: int, packed: bytes, mode: int, path: bytes | None, *, owned: bool) -> int:
        """Make an entry's extended attributes equal the ``packed`` ones, and list in the result those that it lacks.

        Returns the mode that the entry may have with the ACL that it got. ``owned`` says that it has its stored owner,
        without which it gets no capability.
        """
        items, present = attributes.unpack(packed), xattrs.names_of(descriptor)
        if not items and not present:
            return mode
        left_out = items.pop(attributes.LEFT_OUT, b"")
        refused = dict.fromkeys(filter(None, left_out.split(b"\0")), "")
        if not owned and items.pop(attributes.CAPABILITY, None) is not None:
            refused[attributes.CAPABILITY] = ""
        for name in present:
            if _is_surplus(name) and name not in items and name not in refused:
                _remove(descriptor, name)
        # The access ACL comes last, because it can take away the right to write, which the others need.
        for name in sorted(items, key=lambda each: each == attributes.ACCESS_ACL):
            if reason := _set(descriptor, name, items[name]):
                refused[name] = reason
                if name in attributes.ACLS and name in present:
                    _remove(descriptor, name)
        if refused and path is not None:
            with self._lock:
                self._result.without_attributes.add(path, ", ".join(map(_described, refused.items())))
        lost_acl = items.get(attributes.ACCESS_ACL, b"") if attributes.ACCESS_ACL in refused else b""
        return attributes.mode_without_acl(mode, lost_acl)

    def _refuse(self, error: OSError, *, counted: bool) -> None:
        """Handle a failed chown: tolerate a lack of permission, count it if ``counted``, and raise any other error."""
        if error.errno not in NOT_ALLOWED:
            raise error
        with self._lock:
            self._result.wrong_owners += counted


def has_extended(descriptor: int, wanted: TargetAttributes) -> bool:
    """Return whether an entry already has the wanted extended attributes, and no surplus one. Raises OSError."""
    if wanted.extended is None:
        return True
    items = attributes.unpack(wanted.extended)
    return {
        name: value for name, value in xattrs.read(descriptor).items() if name in items or _is_surplus(name)
    } == items


def _is_surplus(name: bytes) -> bool:
    """Decide whether an extended attribute is removed from an entry when the entry's version lacks it.

    All but ``trusted.*`` are, which an agent that is not root cannot see.
    """
    return not name.startswith(b"trusted.")


def _set(descriptor: int, name: bytes, value: bytes) -> str:
    """Set one extended attribute, and return why it was refused, or "" if it is set. An I/O error is raised."""
    if not xattrs.SUPPORTED:
        return os.strerror(errno.EOPNOTSUPP)
    try:
        os.setxattr(descriptor, name, value)
    except OSError as error:
        if error.errno == errno.EIO:
            raise
        return error.strerror or "refused"
    return ""


def _remove(descriptor: int, name: bytes) -> None:
    """Remove one extended attribute from an open entry, and ignore a failure."""
    with suppress(OSError):
        os.removexattr(descriptor, name)


def _described(refusal: tuple[bytes, str]) -> str:
    """Describe for the user an attribute that was not restored, from its name and the reason, if there is one."""
    name, reason = refusal
    text = {attributes.ACCESS_ACL: "the ACL", attributes.DEFAULT_ACL: "the default ACL"}.get(name) or shown(name)
    if not reason:
        reason = "its owner is not the stored one" if name == attributes.CAPABILITY else "not stored"
    return f"{text} ({reason.lower()})"
