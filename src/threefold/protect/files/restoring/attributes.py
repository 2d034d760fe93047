"""Gives restored entries their owners, modes, times and extended attributes, and counts what the target refuses."""

from __future__ import annotations

import errno
import os
import stat
import threading
from contextlib import suppress
from typing import Final

from threefold.protect.files.restoring.disk import NOT_ALLOWED
from threefold.protect.files.restoring.owners import Attributes
from threefold.protect.files.restoring.result import MAX_LISTED, Restored
from threefold.protect.files.sources import xattrs
from threefold.storage.files import attributes
from threefold.storage.files.version import shown

_SET_ID: Final = stat.S_ISUID | stat.S_ISGID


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

    def apply(self, descriptor: int, wanted: Attributes, path: bytes | None) -> None:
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

    def apply_beside_own(self, descriptor: int, wanted: Attributes, names: list[bytes], path: bytes) -> None:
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

    def apply_to_link(self, folder: int, name: bytes, wanted: Attributes) -> None:
        """Give the symbolic link ``name`` in ``folder`` its owner and time, without following it."""
        try:
            os.chown(name, wanted.uid, wanted.gid, dir_fd=folder, follow_symlinks=False)
        except OSError as error:
            self._refuse(error, counted=True)
        os.utime(name, ns=(wanted.mtime_ns, wanted.mtime_ns), dir_fd=folder, follow_symlinks=False)

    def _apply_mode_and_time(self, descriptor: int, wanted: Attributes, mode: int, path: bytes | None) -> None:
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


def has_extended(descriptor: int, wanted: Attributes) -> bool:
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
