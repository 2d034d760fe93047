"""Lets the only store that answers receive the log and the files during a period (quorum/single_copies.py).

The leader and the files agent need two stores. So the guard's recorder copies the WAL, and each files agent its sets.
Both use `while_single`. The recorder declares no period of a copy or a clone, so neither writes for those.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import nonce_from
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.process.tasks import cancel_and_wait, first_to_end
from threefold.kernel.report import log_event
from threefold.postgres.replication.connection import ReplicationLink, StreamEnd
from threefold.postgres.replication.primary_shutdown import unless_blocking_shutdown
from threefold.postgres.replication.stream_messages import WalData
from threefold.postgres.wal.layout import parse_size
from threefold.protect.guard.folder import Period
from threefold.protect.guard.guard_session import GuardSession
from threefold.protect.guard.policy import Reading
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.storage.quorum.period_keys import place_of
from threefold.storage.quorum.single_copies import piece_key, seal_piece, stream_start
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.uploads import create_with_retry

SESSION: Final = "threefold single copy"
_POLL_S: Final = 2.0
_ANSWER_S: Final = 3.0
_RETRY_S: Final = (2.0, 60.0)
_GATHER_S: Final = 0.5  # after a small piece; each costs a request now, and one in a recovery
_SMALL_BYTES: Final = 256 * 1024
_NOWHERE: Final = Lsn(0)

Copy = Callable[[str, ObjectStore], Awaitable[None]]  # gets the key of the period, and the store


async def while_single(
    periods: Callable[[], Sequence[Period]], stores: Mapping[str, ObjectStore], clock: Clock, copy: Copy
) -> None:
    """Run ``copy`` from when only one store shows the newest period until that period ends. Runs until cancelled.

    It goes on when the other stores return, because the log may need long to catch up.
    """
    running: tuple[str, str] | None = None  # the period and the store
    seen = None
    tasks: list[asyncio.Task[None]] = []
    try:
        while True:
            keys = [period.key for period in periods()]
            seen_before = seen
            seen = await _only_holder(stores, keys[-1]) if keys else None
            has_ended = running is not None and running[0] not in keys
            # One look is not enough: a new period reaches one store first.
            is_new = seen is not None and seen == seen_before and seen != running
            if has_ended or is_new:
                await cancel_and_wait(*tasks)
                running = None
            if is_new and seen is not None:
                running = seen
                period, name = seen
                tasks = [asyncio.create_task(_keep_copying(copy, period, stores[name], clock))]
            await clock.sleep(_POLL_S)
    finally:
        await cancel_and_wait(*tasks)


async def _only_holder(stores: Mapping[str, ObjectStore], period: str) -> tuple[str, str] | None:
    """Return the period with the only store that returns its declaration, or None unless exactly one does."""
    answers = await answers_before_deadline(stores, lambda store: store.read(period), _ANSWER_S)
    holders = [name for name, answer in answers.items() if isinstance(answer, bytes)]
    return (period, holders[0]) if len(holders) == 1 else None


async def _keep_copying(copy: Copy, period: str, store: ObjectStore, clock: Clock) -> None:
    """Run ``copy``, and begin it again after each failure."""
    log_event("only one store answers: it gets a single copy of the new saves", store=store.name)
    pause_s, max_pause_s = _RETRY_S
    while True:
        try:
            await copy(period, store)
        except ThreefoldError as error:
            log_event("the single copy is interrupted", level="warning", store=store.name, **error.for_log())
        await clock.sleep(pause_s)
        pause_s = min(2 * pause_s, max_pause_s)


def require_primary_of(period: str, system: int, timeline: int) -> None:
    """Raise Unavailable unless the period began on a server with this system identifier and timeline."""
    place = place_of(period)
    if place is None or (place.system, place.timeline) != (system, timeline):
        raise Unavailable("the primary's address now leads to another server")


async def copy_wal(primary: PrimaryAddress, keyring: Keyring, clock: Clock, period: str, store: ObjectStore) -> None:
    """Send the WAL that the log lacks to ``store`` as one stream, until the primary ends it. Raises ThreefoldError.

    The connection confirms nothing and uses no slot: the leader's slot keeps that WAL.
    """
    async with aclosing(await GuardSession.open(primary.dsn, primary.slot, SESSION)) as session:
        reading = await session.read()
    _require_room(reading)
    async with await ReplicationLink.connect(primary.dsn, application_name=SESSION, clock=clock) as link:
        server = await link.identify()
        require_primary_of(period, server.system_id, server.timeline)
        position = stream_start(reading.stored, parse_size(await link.show("wal_segment_size")))
        await link.start_streaming(slot=None, start=position, timeline=server.timeline)
        stream = clock.new_id()[:16]

        async def send() -> None:
            nonlocal position
            while not isinstance(messages := await link.receive(), StreamEnd):
                wal = b"".join(message.data for message in messages if isinstance(message, WalData))
                if wal:
                    key = piece_key(period, stream, position, position + len(wal))
                    body = await asyncio.to_thread(seal_piece, key, wal, keyring, nonce_from(clock.new_id()))
                    await create_with_retry(store, key, body, clock)
                    position = Lsn(position + len(wal))
                if len(wal) < _SMALL_BYTES:
                    await clock.sleep(_GATHER_S)

        async def report() -> None:
            # A shutdown waits for the written position. Without a flush position, no commit is released.
            while True:
                link.send_status(written=position, flushed=_NOWHERE, applied=_NOWHERE)
                await clock.sleep(_POLL_S)

        await unless_blocking_shutdown(first_to_end(send(), report()), link.dsn, clock, lambda: True)


def _require_room(reading: Reading) -> None:
    """Raise Unavailable if the primary lacks the WAL, or if a stream would take the WAL sender of a standby."""
    if not reading.stored:
        raise Unavailable("the primary no longer keeps the WAL that the log lacks")
    absent = [name for name in reading.ours if not reading.real(name)]
    if reading.free_senders <= len(absent):
        raise Unavailable("no WAL sender is free", hint="raise max_wal_senders")
