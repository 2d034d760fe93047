"""UUID version 7 (RFC 9562, section 5.7): 48 bits of milliseconds, then random bits. Pure.

Keys that increase with time keep new rows together on the last pages of an index. The caller supplies the time and the
random bits.
"""

from __future__ import annotations

from uuid import UUID


def uuid7(milliseconds: int, random_bits: int) -> UUID:
    """Build a UUID of version 7 from a time and random bits.

    ``milliseconds`` counts from 1970. ``random_bits`` must have at least 74 bits; the lowest 74 are used.
    """
    value = (milliseconds & (1 << 48) - 1) << 80
    value |= 0x7 << 76 | (random_bits >> 62 & 0xFFF) << 64
    value |= 0b10 << 62 | (random_bits & (1 << 62) - 1)
    return UUID(int=value)
