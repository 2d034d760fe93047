"""Finds out whether every commit of a server needs the confirmation of one particular standby."""

from __future__ import annotations

from collections import Counter
from typing import Final

from threefold.features.managed_database.session import Session
from threefold.protect.primary.commit_rules import listed_standbys, our_ack_is_required

# Senders that start or take a backup confirm nothing. Without pg_monitor, the state is NULL.
_QUERY: Final = """
SELECT current_setting('synchronous_standby_names'), ARRAY(SELECT lower(application_name) FROM pg_stat_replication
  WHERE coalesce(state, '') NOT IN ('startup', 'backup'))"""


async def is_required(session: Session, name: str) -> bool:
    """Check whether no commit of this server can return without the confirmation of the standby ``name``.

    PostgreSQL counts senders, not names: a second sender with any listed name confirms in the place of ``name``.
    """
    names, senders = await session.row(_QUERY)
    connected = Counter(senders)
    return our_ack_is_required(names, name) and all(connected[each] <= 1 for each in listed_standbys(names))


async def is_listed(session: Session, name: str) -> bool:
    """Check whether the server's synchronous_standby_names lists this standby, so that commits may wait for it."""
    return name in listed_standbys(await session.value("SHOW synchronous_standby_names"))
