"""ACLs for tests, and what a tree has besides its content."""

from __future__ import annotations

import os
import struct
from pathlib import Path
from typing import Any

ACCESS, DEFAULT = "system.posix_acl_access", "system.posix_acl_default"


def acl(user: int, rights: int = 6, group_rights: int = 0) -> bytes:
    """The owner, ``user`` and the mask have ``rights``; others have none."""
    entries = (1, rights, -1), (2, rights, user), (4, group_rights, -1), (16, rights, -1), (32, 0, -1)
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *each) for each in entries)


def access_in(root: Path) -> dict[str, Any]:
    """The mode and the extended attributes of each entry."""
    return {
        str(path.relative_to(root)): (path.stat().st_mode, {key: os.getxattr(path, key) for key in os.listxattr(path)})
        for path in (root, *root.rglob("*"))
    }
