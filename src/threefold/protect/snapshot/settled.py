"""Waits until the log holds an LSN on two stores, as the leader's beacon reports it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.postgres.replication.connection import SystemIdentity
from threefold.protect.production.life import RunningPrimary, leads_for
from threefold.protect.reports.leader_beacon import SILENCE_S, LeaderStatus, read_leader
from threefold.storage.stores.store import ObjectStore
from threefold.storage.terms import SPARSE_BEACON_S

_FIRST_POLL_S: Final = 0.03  # the beacon usually follows within a second
_MAX_POLL_S: Final = 0.2
_FULL_LINE_POLL_S: Final = 2.0
_NOTE_INTERVAL_S: Final = 30.0
_POLL_GROWTH: Final = 1.1


async def until_settled(
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    identity: SystemIdentity,
    lsn: Lsn,
    *,
    before: LeaderStatus | None = None,
    postmaster: Callable[[], Awaitable[RunningPrimary | None]] | None = None,
    note: Callable[[str], None] = lambda _: None,
) -> int:
    """Wait until the leader's beacon reports ``lsn`` as settled, and return the part of the log that holds it.

    ``before`` is the beacon when the base backup began. Only a later beacon counts, and it must name the same part
    (storage/quorum/log_parts.py). ``postmaster`` asks the primary of the snapshot, which must be the leader's, and no
    clone of it. ``note`` is told regularly if the log waits for a full line.

    Raises Unavailable if the beacon stops changing or a new part has begun. Raises Refused if the beacon belongs to
    another cluster or timeline: the same LSN there is different WAL.
    """
    beat, since, pause = None, clock.monotonic(), _FIRST_POLL_S
    next_note = clock.monotonic()
    while True:
        leader = await read_leader(stores, keyring)
        if leader is not None and (leader.system_identifier, leader.timeline) != (
            identity.system_id,
            identity.timeline,
        ):
            raise Refused(
                f"the log belongs to system {leader.system_identifier}, timeline {leader.timeline}, but this "
                f"PostgreSQL is system {identity.system_id}, timeline {identity.timeline}: the snapshot would have "
                "no log",
                hint="let [system] dsn name the PostgreSQL that `threefold protect` protects, and try again",
            )
        if leader is not None and before is not None and leader.part != before.part:
            raise Unavailable(
                "a new part of the log began while the snapshot was taken, and does not hold all of its WAL",
                hint="take it again: threefold snapshot; data that was sent is not sent twice",
            )
        newer = leader is not None and (before is None or (leader.epoch, leader.beat) != (before.epoch, before.beat))
        if leader is not None and newer and leader.settled >= lsn:
            _require_leaders_primary(leader, await postmaster() if postmaster else None)
            return leader.part
        if leader is not None and (leader.epoch, leader.beat) != beat:
            beat, since = (leader.epoch, leader.beat), clock.monotonic()
        elif clock.monotonic() - since > _max_silence_s(leader):
            if leader is None and before is not None:
                raise Unavailable(
                    "it is unknown whether the snapshot's WAL is in the stores: cannot read Threefold's report",
                    hint="run `threefold check`, then take the snapshot again; data that was sent is not sent twice",
                )
            raise Unavailable(
                "the snapshot's WAL is not in the stores: Threefold is not running",
                hint="start `threefold protect`, then take the snapshot again; data that was sent is not sent twice",
            )
        if leader is not None and leader.waits_for_line:
            pause = _FULL_LINE_POLL_S
            if clock.monotonic() >= next_note:
                note(f"waiting for the snapshot's WAL: {leader.reason}")
                next_note = clock.monotonic() + _NOTE_INTERVAL_S
        await clock.sleep(pause)
        pause = min(pause * _POLL_GROWTH, _MAX_POLL_S)


def _max_silence_s(leader: LeaderStatus | None) -> float:
    """Return for how long a living leader's beacon can stay unchanged while the log grows."""
    return SILENCE_S + (SPARSE_BEACON_S if leader and leader.is_sparse else 0.0)


def _require_leaders_primary(leader: LeaderStatus, postmaster: RunningPrimary | None) -> None:
    """Raise Unavailable if nothing shows that the settled WAL is this server's: a clone reaches the same LSNs."""
    if postmaster is None:
        return
    started = leader.commits.started if leader.commits else ""
    if started != postmaster.started and not leads_for(leader, postmaster):
        raise Unavailable(
            "Threefold does not stream from this PostgreSQL: the snapshot would have no log",
            hint="`threefold status` shows whether this server is production",
        )
