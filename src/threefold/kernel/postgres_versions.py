"""The major versions of PostgreSQL that this build can read. Pure.

Another version has other WAL records, catalogs and control files, which would be misread without an error. So it is
refused wherever it can enter: by a connection, a snapshot, a WAL page, a control file, or the search for its programs.
"""

from __future__ import annotations

from typing import Final

from threefold.kernel.errors import Refused

MAJORS: Final = (15, 16, 17, 18)
WAL_MAGICS: Final = (0xD110, 0xD113, 0xD116, 0xD118)  # XLOG_PAGE_MAGIC of each (access/xlog_internal.h)


class UnknownVersion(Refused):
    """The error for a major version of PostgreSQL that this build cannot read.

    ``what`` begins the message, such as "the server has PostgreSQL 19".
    """

    def __init__(self, what: str, *, newer: bool) -> None:
        super().__init__(
            f"{what}, which is not supported: this version of Threefold knows {MAJORS[0]} to {MAJORS[-1]}",
            hint="use a newer version of Threefold that supports it"
            if newer
            else f"upgrade PostgreSQL to {MAJORS[0]} or newer",
        )


def require_known(major: int, subject: str) -> None:
    """Raise UnknownVersion unless this build supports the major version ``major`` of PostgreSQL.

    ``subject`` names what has this version, such as "the server".
    """
    if major not in MAJORS:
        raise UnknownVersion(f"{subject} has PostgreSQL {major}", newer=major > MAJORS[-1])


def require_known_wal(magic: int) -> None:
    """Raise UnknownVersion unless ``magic``, the first field of a WAL page, is that of a supported version."""
    if magic not in WAL_MAGICS:
        what = f"the log has WAL of another PostgreSQL version (page magic {magic:04X})"
        raise UnknownVersion(what, newer=magic > WAL_MAGICS[0])
