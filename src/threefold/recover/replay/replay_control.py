"""Writes what a replay needs into a restored control file, where no way of starting the server removes it.

Patroni removes the recovery settings and sometimes the signal file, and passes the limits on the command line, raised
to those of the control file. Without a signal file, PostgreSQL follows the timeline of the minimum recovery point
(xlogrecovery.c, InitWalRecovery). The offsets are the same in PostgreSQL 15 to 18 (catalog/pg_control.h).
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Final

import google_crc32c

from threefold.postgres.server.control import LIMITS

_MIN_RECOVERY_POINT: Final = slice(136, 144)
_MIN_RECOVERY_TIMELINE_AT: Final = 144
_LIMITS_AT: Final = 180
_CRC_OFFSETS: Final = (288, 292)  # up to PostgreSQL 17, and in 18


def for_replay(control: bytes, *, timeline: int, limits: Mapping[str, str]) -> bytes:
    """Return the content of a control file with the limits and the timeline that the replay needs.

    The limits are settings such as max_connections. A file with a wrong CRC is returned as it is, for PostgreSQL to
    report.
    """
    crc_at = next((at for at in _CRC_OFFSETS if control[at : at + 4] == _crc(control[:at])), None)
    if crc_at is None:
        return control
    data = bytearray(control)
    struct.pack_into("=5i", data, _LIMITS_AT, *(int(limits[name]) for name in LIMITS))
    if not any(control[_MIN_RECOVERY_POINT]):  # the backup of a standby has one, and PostgreSQL checks its timeline
        struct.pack_into("=I", data, _MIN_RECOVERY_TIMELINE_AT, timeline)
    data[crc_at : crc_at + 4] = _crc(bytes(data[:crc_at]))
    return bytes(data)


def with_identifier(control: bytes, system_identifier: int) -> bytes:
    """Return the content of a control file with another system identifier. ``control`` must have a valid CRC."""
    crc_at = min(at for at in _CRC_OFFSETS if control[at : at + 4] == _crc(control[:at]))
    data = struct.pack("=Q", system_identifier) + control[8:crc_at]
    return data + _crc(data) + control[crc_at + 4 :]


def limits_of(control: bytes) -> tuple[int, ...]:
    """Read the values of `LIMITS`, such as max_connections, from the content of a control file.

    A file that is too short gives zeros.
    """
    return struct.unpack_from("=5i", control.ljust(_CRC_OFFSETS[0], b"\0"), _LIMITS_AT)


def _crc(data: bytes) -> bytes:
    """Return the CRC-32C of the data, as the four bytes that a control file stores."""
    return struct.pack("=I", google_crc32c.value(data))
