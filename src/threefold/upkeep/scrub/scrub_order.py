"""The order in which a scrub visits the kinds of objects, and where an interrupted one goes on. Pure."""

from __future__ import annotations

from typing import Final

from threefold.storage.kinds import Care, kind_of, prefixes_with

# Earlier releases fail on a cursor with any other prefix, and take "" as the start. So this set never grows.
_KNOWN_CURSORS: Final = {"keys", "epochs", "members", "switches", "timelines", "log", "wal", "snapshots", "packs"}
# The kinds whose cursor is "" come first.
_ORDER: Final = sorted(prefixes_with(Care.SCRUB), key=lambda prefix: prefix in _KNOWN_CURSORS)


def cursor_prefix(prefix: str) -> str:
    """Return the name under which a scrub's record stores this prefix as its cursor."""
    return prefix if prefix in _KNOWN_CURSORS else ""


def remaining_prefixes(cursor: str, last_key: str) -> list[tuple[str, str]]:
    """Return the prefixes that a scrub has yet to visit, each with the key after which it begins there.

    ``cursor`` and ``last_key`` are those of the scrub's record. Both are empty for a new scrub.
    """
    of_last_key = kind_of(last_key).prefix
    reached = cursor or of_last_key
    first = _ORDER.index(reached) if reached in _ORDER else 0
    return [(prefix, last_key if prefix == reached == of_last_key else "") for prefix in _ORDER[first:]]
