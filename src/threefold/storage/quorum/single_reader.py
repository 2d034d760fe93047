"""Finds the single copies in the stores (single_copies.py), and reads their WAL."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Final

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, NotFound
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.notes import Doubt
from threefold.storage.quorum.declarations import Declared
from threefold.storage.quorum.period_keys import place_of
from threefold.storage.quorum.single_copies import (
    OVERLAP_BYTES,
    SINGLE,
    SinglePiece,
    open_piece,
    period_of,
    streams_beyond,
)
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.reads import Reader
from threefold.storage.stores.store import list_keys

_LIST_TIMEOUT_S: Final = 30.0  # an outage of days leaves a piece for each second with work

ReadWal = Callable[[Lsn, Lsn], Awaitable[bytes]]


async def list_single_copies(
    declared: Declared, timeline: int, note: Callable[[str], None], *, ended: bool = False
) -> dict[str, str]:
    """Return the keys of the single copies of a timeline's unended periods, each with the store that has it.

    ``ended`` includes the periods that have ended. Without a period, this sends no request.
    """
    declarations = declared.holders if ended else declared.active()
    periods = {key for key in declarations if (place := place_of(key)) and place.timeline == timeline}
    stores = {name: declared.stores[name] for key in periods for name in declared.holders[key]}
    listings = await answers_before_deadline(
        stores, lambda store: list_keys(store, SINGLE), _LIST_TIMEOUT_S, wait_for_all=True
    )
    found: dict[str, str] = {}
    for name in stores:
        keys = listings.get(name)
        if keys is None:
            reason = f"{name} may have saves that no other store has, and has stopped answering"
            note(Doubt(reason).because(reason))
        else:
            found |= {key: name for key in keys if period_of(key) in periods}
    return found


async def read_piece(reader: Reader, keyring: Keyring, piece: SinglePiece) -> bytes:
    """Return the verified WAL of a piece. Raises NotFound, Damaged or Unavailable."""

    async def accept(body: bytes) -> bytes:
        return open_piece(piece.key, body, keyring)

    return await reader.read(piece.key, accept)


async def continuation(
    keys: Collection[str],
    log: tuple[Lsn, Lsn],
    read_log: ReadWal,
    read: Callable[[SinglePiece], Awaitable[bytes]],
    note: Callable[[str], None],
) -> Sequence[SinglePiece]:
    """Choose among the single copies with these ``keys`` the stream that continues the log furthest.

    Returns its pieces beyond the log, or none. ``log`` is the range of the log's last timeline.
    ``read`` returns the WAL of a piece. Raises Unavailable.
    """
    log_start, log_end = log
    for stream in streams_beyond(keys, log_end):
        start = Lsn(max(stream[0].start, log_start, log_end - OVERLAP_BYTES))
        try:
            copied = b"".join([await read(piece) for piece in stream if piece.start < log_end])
        except (Damaged, NotFound) as error:
            reason = "the only copy of later saves is damaged"
            note(Doubt(f"{reason}: {error.message}").because(reason))
            continue
        offset = stream[0].start
        if copied[start - offset : log_end - offset] == await read_log(start, log_end):
            return [piece for piece in stream if piece.end > log_end]
    return ()
