"""The major versions of PostgreSQL that this build can read, and the layouts in which they differ. Pure.

Another version has other WAL records, catalogs and control files, which would be misread without an error. So it is
refused wherever it can enter: by a connection, a snapshot, a WAL page, a control file, or the search for its programs.

The formats of a major version can change until its final release. So a version that is known from a release candidate
is accepted only with the formats of that candidate.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from threefold.kernel.errors import Refused


@dataclass(frozen=True, slots=True)
class Formats:
    """The formats of one major version. A name that ends with ``_at`` is an offset in bytes.

    The defaults are those of PostgreSQL 15.
    """

    major: int
    wal_magic: int  # XLOG_PAGE_MAGIC (access/xlog_internal.h)
    control_version: int  # PG_CONTROL_VERSION (catalog/pg_control.h)
    candidate: str = ""  # the release candidate from which the formats are known; "" for a final release
    overwrite_flag: int = 0x8  # XLP_FIRST_IS_OVERWRITE_CONTRECORD, in the header of a WAL page
    statistics_item_bytes: int = 12  # xl_xact_stats_item, in a commit or abort record
    checkpoint_next_xid_at: int = 24
    checkpoint_time_at: int = 64
    control_recovery_point_at: int = 136  # minRecoveryPoint, which its timeline follows
    control_limits_at: int = 180  # MaxConnections, which the other limits follow
    control_crc_at: int = 288
    class_flags_at: int = 112  # relhasindex, in a row of pg_class
    default_max_locks: int = 64  # of max_locks_per_transaction


_18: Final = Formats(18, 0xD118, 1800, statistics_item_bytes=16, control_crc_at=292, class_flags_at=116)
_19: Final = replace(
    _18,
    major=19,
    wal_magic=0xD122,
    control_version=1905,
    overwrite_flag=0x4,
    checkpoint_next_xid_at=32,
    checkpoint_time_at=72,
    control_recovery_point_at=144,
    control_limits_at=188,
    control_crc_at=308,
    default_max_locks=128,
)
_ALL: Final = (Formats(15, 0xD110, 1300), Formats(16, 0xD113, 1300), Formats(17, 0xD116, 1700), _18, _19)

FORMATS: Final = {each.major: each for each in _ALL}
FORMATS_BY_CONTROL_VERSION: Final = {each.control_version: each for each in _ALL}
_FORMATS_BY_MAGIC: Final = {each.wal_magic: each for each in _ALL}
MAJORS: Final = tuple(FORMATS)
NEWEST_FINAL: Final = max(each.major for each in _ALL if not each.candidate)
_NEWER_THREEFOLD: Final = "use a newer version of Threefold that supports it"


class UnknownVersion(Refused):
    """The error for a major version of PostgreSQL, or a build of one, that this build of Threefold cannot read."""


def unknown_version(what: str, *, newer: bool) -> UnknownVersion:
    """Build the error for an unsupported version. ``what`` begins the message: "the server has PostgreSQL 14"."""
    return UnknownVersion(
        f"{what}, which is not supported: this version of Threefold knows {MAJORS[0]} to {MAJORS[-1]}",
        hint=_NEWER_THREEFOLD if newer else f"upgrade PostgreSQL to {MAJORS[0]} or newer",
    )


def unknown_build(formats: Formats, subject: str, difference: str) -> UnknownVersion:
    """Build the error for a build whose formats are not those of the known release candidate."""
    known = f"{formats.major}{formats.candidate}"
    return UnknownVersion(
        f"{subject} has a build of PostgreSQL {formats.major} that is not supported: "
        f"its formats differ from those of {known} ({difference})",
        hint=f"upgrade a beta version to {known} or newer; for a later release, {_NEWER_THREEFOLD}",
    )


def require_known(major: int, subject: str) -> Formats:
    """Return the formats of the major version ``major`` of PostgreSQL. Raises UnknownVersion for an unsupported one.

    ``subject`` names what has this version, such as "the server".
    """
    if major not in FORMATS:
        raise unknown_version(f"{subject} has PostgreSQL {major}", newer=major > MAJORS[-1])
    return FORMATS[major]


def formats_of_wal(magic: int) -> Formats:
    """Return the formats of the version whose WAL pages begin with ``magic``. Raises UnknownVersion."""
    if magic not in _FORMATS_BY_MAGIC:
        what = f"the log has WAL of another PostgreSQL version (page magic {magic:04X})"
        raise unknown_version(what, newer=magic > _ALL[0].wal_magic)
    return _FORMATS_BY_MAGIC[magic]
