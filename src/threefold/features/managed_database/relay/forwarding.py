"""One stream of changes, from the source to the worker, and the confirmations for it.

The worker reports three positions (`send_feedback` in PostgreSQL's worker.c). It has committed every transaction that
ends at or before the third, "applied", possibly without a flush. A commit that begins after that report is later in
the copy's WAL. When two stores have that commit, they have those transactions, and the source is told the position.
Reports that arrive during the wait share the next commit.
"""

from __future__ import annotations

import asyncio
import os
import struct
from typing import Final

from threefold.features.managed_database import state
from threefold.features.managed_database.relay import protocol
from threefold.features.managed_database.session import Session, until_first
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.postgres.direct_query import readable

_REPORT: Final = struct.Struct("!cQQQq?")  # "r", received, flushed, applied, clock, whether it asks for a reply
# An XLogData message has a header of 25 bytes. A keepalive is shorter.
_ACTION: Final = 25
_COMMIT: Final = ord("C")
_COMMIT_END: Final = slice(35, 43)
# A pause after a small read: waking for each message takes processor time from the worker.
_SMALL_READ_BYTES: Final = 8000
_GATHER_S: Final = 0.001


class Forwarding:
    """Carries one replication stream to the worker, and delays its confirmations until two stores have the changes.

    ``source`` has begun to stream. ``copy`` is a session on the worker's server. ``reader`` and ``writer`` are the
    worker's connection.
    """

    def __init__(
        self, source: Session, copy: Session, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, clock: Clock
    ) -> None:
        self._clock = clock
        self._source = source
        self._copy = copy
        self._reader = reader
        self._writer = writer
        # Where the last forwarded transaction ends. It begins at 1, so that the first confirmation waits for the
        # stores too: an earlier worker may have applied transactions that they lack.
        self._last_commit = 1
        self._report = (0, 0)  # the applied position and the clock of the worker's newest report
        self._wants_reply = False
        self._reported = asyncio.Event()

    async def run(self) -> None:
        """Forward changes and confirmations until one of the three connections ends, and then raise an error."""
        await until_first(self._forward_changes(), self._read_reports(), self._confirm())

    async def _forward_changes(self) -> None:
        """Pass everything that the source sends on to the worker, without waiting for the stores."""
        descriptor = os.dup(self._source.pgconn.socket)  # libpq closes its own at an error
        try:
            while True:
                protocol.write(self._writer, self._take_changes())
                await self._writer.drain()
                await readable(descriptor)
                self._source.pgconn.consume_input()
                protocol.write(self._writer, changes := self._take_changes())
                if len(changes) < _SMALL_READ_BYTES:
                    await self._clock.sleep(_GATHER_S)
                self._source.pgconn.consume_input()  # the rest of a TLS record does not make the socket readable
        finally:
            os.close(descriptor)

    def _take_changes(self) -> bytearray:
        """Return the messages that have arrived from the source, framed for the worker, and note their last commit.

        Raises Unavailable if the source has ended the stream.
        """
        take, header = self._source.pgconn.get_copy_data, protocol.HEADER.pack
        messages, commit = bytearray(), None
        size, data = take(1)
        while size > 0:
            messages += header(b"d", size + 4)
            messages += data
            if size > _ACTION and data[_ACTION] == _COMMIT:
                commit = data
            size, data = take(1)
        if size < 0:
            result = self._source.pgconn.get_result()
            reason = result.error_message.decode(errors="replace") if result else ""
            raise Unavailable(reason or "the source has ended the stream")
        if commit is not None:
            self._last_commit = int.from_bytes(commit[_COMMIT_END])
        return messages

    async def _read_reports(self) -> None:
        """Read the worker's status reports, keep only the newest applied position, and wake `_confirm`."""
        while True:
            _, _, _, applied, clock, wants_reply = _REPORT.unpack(await protocol.read(self._reader, b"d"))
            self._report = applied, clock
            self._wants_reply |= wants_reply
            self._reported.set()

    async def _confirm(self) -> None:
        """Tell the source each position that the worker has applied, but only after two stores have its transactions.

        For example, the source was told 100, a forwarded transaction ends at 150, and the worker reports 200. The relay
        waits for the stores, and then confirms 200. If the worker next reports 300 without a further transaction, that
        is confirmed directly.
        """
        stored = 0
        while await self._reported.wait():
            self._reported.clear()
            applied, clock = self._report
            if stored < min(applied, self._last_commit):  # WAL without published changes costs no request to a store
                await state.wait_for_stores(self._copy)
            stored = applied
            self._source.pgconn.put_copy_data(_REPORT.pack(b"r", stored, stored, stored, clock, self._wants_reply))
            self._wants_reply = False
            if self._source.pgconn.flush():
                await self._source.drain()
