"""What `synchronous_standby_names` and `synchronous_commit` make a COMMIT wait for. Pure.

`threefold check` applies these rules to the settings; `threefold status` and the leader apply them to the running
server. The reference is PostgreSQL's documentation, "Synchronous Replication".
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from enum import Enum
from typing import Final

from threefold.kernel.output.sql_text import identifier
from threefold.protect.primary.active_site import APPLICATION_NAME

FILES_STANDBY: Final = "threefold_files"  # the default application_name of a files agent

# Other spellings of the values that PostgreSQL accepts, in upper or lower case (config_enum_entry in guc_tables.c).
_SPELLINGS: Final = {"true": "on", "yes": "on", "1": "on", "false": "off", "no": "off", "0": "off"}


class Confirmed(Enum):
    """When COMMIT returns."""

    ON_STORES = "once the commit is on two stores"
    WITHIN_MAX_LAG = "up to max_lag before the commit is on two stores"
    ON_PRIMARY = "without waiting for the stores"
    NEVER = "never: the setting waits for a standby that replays, which the stores do not"


def canonical(value: str) -> str:
    """Normalise a value of `synchronous_commit` to what SHOW prints. ALTER ROLE stores the value as it was typed."""
    word = value.strip().strip("'").lower()
    return _SPELLINGS.get(word, word)


def confirmed(synchronous_commit: str, *, sync: bool) -> Confirmed | None:
    """Return when COMMIT returns with this value of `synchronous_commit`, or None for an unknown value.

    This assumes that `synchronous_standby_names` requires the DRaaS server. ``sync`` is false for durability ``async``.
    """
    return {
        "on": Confirmed.ON_STORES,
        "remote_write": Confirmed.ON_STORES if sync else Confirmed.WITHIN_MAX_LAG,
        "remote_apply": Confirmed.NEVER,
        "local": Confirmed.ON_PRIMARY,
        "off": Confirmed.ON_PRIMARY,
    }.get(canonical(synchronous_commit))


def our_ack_is_required(names: str, us: str) -> bool:
    """Decide whether every commit needs the confirmation of the standby ``us``.

    ``names`` is the value of synchronous_standby_names. For ``threefold``, the result is true with ``FIRST 2
    (threefold, other)``, and false with ``ANY 1 (threefold, other)``.
    """
    parsed = parse_standby_names(names)
    if parsed is None:
        return False
    count, listed = parsed
    # With "*", or with more names than must confirm, other standbys can release a commit without us.
    all_must_confirm = "*" not in listed and count >= len(set(listed))
    return us.lower() in listed and all_must_confirm


def our_standbys(names: str, us: str = APPLICATION_NAME) -> tuple[str, ...]:
    """Return the names of the DRaaS server and the files agents that every commit waits for.

    ``names`` is the value of synchronous_standby_names, and gives the order.
    """
    listed = (name for name in dict.fromkeys(listed_standbys(names)) if our_ack_is_required(names, name))
    return tuple(name for name in listed if name == us or name.startswith(FILES_STANDBY))


def wanted_standby_names(agents: Iterable[str] = (), *, current: str = "", us: str = APPLICATION_NAME) -> str:
    """Build the synchronous_standby_names with which commits wait for the DRaaS server and each of the ``agents``.

    Other standbys that the ``current`` value requires stay required, except files agents that are not in ``agents``.
    Several names use FIRST, not ANY: the DRaaS server then always counts while it is connected, even if two connections
    have an agent's name.
    """
    listed = listed_standbys(current)
    kept = (name for name in listed if our_ack_is_required(current, name) and not name.startswith(FILES_STANDBY))
    return all_required((us, *agents, *kept))


def all_required(standbys: Iterable[str]) -> str:
    """Build the synchronous_standby_names with which every commit waits for each of the ``standbys``."""
    names = dict.fromkeys(name.lower() for name in standbys)
    method = "ANY" if len(names) == 1 else "FIRST"
    return f"{method} {len(names)} ({', '.join(map(_quoted, names))})"


def listed_standbys(names: str) -> tuple[str, ...]:
    """Return the names in a value of synchronous_standby_names, in lower case; none if it is empty or invalid."""
    _, listed = parse_standby_names(names) or (0, ())
    return listed


def _quoted(name: str) -> str:
    """Quote a standby's name for synchronous_standby_names, if it is a keyword or has special characters."""
    plain = re.fullmatch("[a-z_][a-z0-9_]*", name) and name not in {"any", "first"}
    return name if plain else identifier(name)


_LIST: Final = r'((?:[^()"]|"(?:[^"]|"")*")*)'
_STANDBYS: Final = re.compile(rf"\s*(?:(?:(?:ANY|FIRST)\s+)?(\d+)\s*\({_LIST}\)|{_LIST})\s*", re.IGNORECASE)
_NAME: Final = re.compile(r'\s*(?:"((?:[^"]|"")*)"|([^",]*))\s*(?:,|$)')


def parse_standby_names(names: str) -> tuple[int, tuple[str, ...]] | None:
    """Split a value of synchronous_standby_names into how many standbys must confirm, and their names.

    For example, ``ANY 2 (A, b)`` gives ``(2, ("a", "b"))``. Returns None if the value is empty or invalid.
    """
    match = _STANDBYS.fullmatch(names)
    if match is None or not names.strip():
        return None
    count, several, plain = match.groups()
    text = several if count else plain
    listed = []
    for quoted, bare in _NAME.findall(text):
        name = quoted.replace('""', '"') if quoted else bare.strip()
        if name:
            listed.append(name.lower())
    return int(count or 1), tuple(listed)
