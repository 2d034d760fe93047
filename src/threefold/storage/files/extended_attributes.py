"""The extended attributes of a version as bytes, and the ACLs among them (xattr(7), acl(5)). Pure.

The bytes are a sequence of `_ITEM`, name and value, sorted by name. Names that begin with ``threefold.`` are not the
file's: they have the name of a user or group that an ACL mentions, or list the attributes that were left out.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

ACCESS_ACL: Final = b"system.posix_acl_access"
DEFAULT_ACL: Final = b"system.posix_acl_default"
ACLS: Final = (ACCESS_ACL, DEFAULT_ACL)
CAPABILITY: Final = b"security.capability"
OWN_PREFIX: Final = b"threefold."
LEFT_OUT: Final = OWN_PREFIX + b"left-out"  # the names of attributes that were left out, separated by NUL
MAX_BYTES: Final = 128 * 1024  # of the values of one version, without its ACLs

_ITEM: Final = struct.Struct(">BI")
_STORED: Final = (b"user.", b"trusted.", b"security.")
# These describe the machine's policy or the file's place in a file system, and would be wrong on another one.
_OF_THE_MACHINE: Final = (
    b"security.selinux", b"security.SMACK64", b"security.ima", b"security.evm", b"trusted.overlay.", b"trusted.SGI_"
)  # fmt: skip
# linux/posix_acl_xattr.h: a version of 4 bytes, then the entries.
_ACL_HEADER_BYTES: Final = 4
_ACL_ENTRY: Final = struct.Struct("<HHI")
_OWNING_GROUP: Final = 0x04
_NAMED: Final = {0x02: "user", 0x08: "group"}


class AclAccount(NamedTuple):
    """A user or a group that an ACL mentions, by its numeric id. ``kind`` is "user" or "group"."""

    kind: str
    number: int

    @property
    def key(self) -> bytes:
        """Return the name of the stored item whose value is the account's name, such as ``threefold.user.1000``."""
        return OWN_PREFIX + f"{self.kind}.{self.number}".encode()


def is_stored(name: bytes) -> bool:
    """Decide whether an extended attribute with this name is stored. Those that belong to the machine are not."""
    return name in ACLS or (name.startswith(_STORED) and not name.startswith(_OF_THE_MACHINE))


def pack(items: Mapping[bytes, bytes]) -> bytes:
    """Encode extended attributes, given by name, as the bytes that a version stores."""
    return b"".join(_ITEM.pack(len(name), len(value)) + name + value for name, value in sorted(items.items()))


def unpack(packed: bytes) -> dict[bytes, bytes]:
    """Decode the bytes that `pack` made into extended attributes by name."""
    items, at = {}, 0
    while at < len(packed):
        name_bytes, value_bytes = _ITEM.unpack_from(packed, at)
        value_at = at + _ITEM.size + name_bytes
        at = value_at + value_bytes
        items[packed[value_at - name_bytes : value_at]] = packed[value_at:at]
    return items


def accounts_in(items: Mapping[bytes, bytes]) -> set[AclAccount]:
    """Return the users and groups that the ACLs among these extended attributes mention."""
    entries = (each for name in ACLS for each in _entries(items.get(name, b"")))
    return {AclAccount(_NAMED[tag], number) for tag, _, number in entries if tag in _NAMED}


def renumbered(acl: bytes, number_of: Callable[[AclAccount], int]) -> bytes:
    """Return an ACL in which each user and group has the numeric id that ``number_of`` gives it.

    Two entries with the same new number get only the rights that they have in common.
    """
    rights_of: dict[tuple[int, int], int] = {}
    for tag, rights, number in _entries(acl):
        key = tag, number_of(AclAccount(_NAMED[tag], number)) if tag in _NAMED else number
        rights_of[key] = rights & rights_of.get(key, rights)
    entries = (_ACL_ENTRY.pack(tag, rights, number) for (tag, number), rights in sorted(rights_of.items()))
    return acl[:_ACL_HEADER_BYTES] + b"".join(entries)


def mode_without_acl(mode: int, acl: bytes) -> int:
    """Return the mode for a file or folder that loses its access ACL, so that its group gains no rights.

    With the ACL, the group's bits of the mode are the mask. They are reduced to the rights of the owning group: mode
    660 with an ACL in which that group may only read becomes 640.
    """
    rights = next((rights for tag, rights, _ in _entries(acl) if tag == _OWNING_GROUP), 0o7)
    return mode & (~0o070 | rights << 3)


def _entries(acl: bytes) -> Iterator[tuple[int, int, int]]:
    """Yield the tag, the rights and the numeric id of each entry of an ACL in the kernel's format."""
    body = acl[_ACL_HEADER_BYTES:]
    return _ACL_ENTRY.iter_unpack(body[: len(body) - len(body) % _ACL_ENTRY.size])
