"""The body of a large intake, stored in pieces next to its envelope.

Each piece is small enough for the time limit of one request to a store. All pieces are on two stores before the
envelope is written, so an intake that can be listed is complete. Listings read only envelopes.

A piece is named ``INTAKE.ATTEMPT.NUMBER``. Each attempt to store a request writes its own pieces. So the pieces of an
interrupted attempt can be removed without any risk for a repetition of the request.

A body above 128 KiB is stored in pieces of 1 MiB, and a server files one such request at a time. The pieces of an
interrupted upload are removed after an hour, if all three stores answer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from hashlib import sha256
from typing import Final, Protocol

from threefold.kernel.errors import Damaged, Unavailable
from threefold_crm.edge.deferrable import PIECE_BYTES, Envelope

ABANDONED_AFTER_S: Final = 3600.0  # far longer than any attempt takes
_MAX_REMOVED: Final = 200  # pieces after one listing


class IntakeStores(Protocol):
    """The interface to the three stores (threefold.storage.quorum.intake)."""

    async def put(self, name: str, body: bytes, same: Callable[[bytes], bool]) -> bytes:
        """Store ``body`` and return what two of three stores hold under that name. Raises Unavailable."""
        ...

    async def names(self) -> set[str]:
        """The names of all stored objects. Raises Unavailable if fewer than two stores answer."""
        ...

    async def read(self, name: str) -> list[bytes]: ...

    async def read_first(self, name: str) -> bytes | None:
        """The first valid copy; None if no store has one. Raises Unavailable if that is unknown."""
        ...

    async def remove(self, *names: str) -> None: ...


async def store(stores: IntakeStores, envelope: Envelope) -> None:
    """Store the pieces of an envelope's body, if it has any. Raises Unavailable."""
    names = envelope.piece_names
    for number, name in enumerate(names):
        piece = envelope.body[number * PIECE_BYTES : (number + 1) * PIECE_BYTES]
        try:
            await stores.put(name, piece, piece.__eq__)
        except Unavailable:
            await stores.remove(*names[: number + 1])
            raise


async def load(stores: IntakeStores, envelope: Envelope) -> bytes:
    """The body of an envelope. Raises Unavailable, and Damaged if all stores have lost a piece."""
    if not envelope.pieces:
        return envelope.body
    pieces = []
    for name in envelope.piece_names:
        piece = await stores.read_first(name)
        if piece is None:
            raise Damaged("a piece of the intake is on no store")
        pieces.append(piece)
    body = b"".join(pieces)
    if sha256(body).digest() != envelope.digest:
        raise Damaged("the pieces of the intake do not match its digest")
    return body


class AbandonedPieces:
    """Removes pieces that have had no envelope for a long time: a process died while it wrote or removed them.

    A listing only names candidates. The envelope may be on a store that did not answer, and may later be the copy that
    is filed. So pieces are removed only when every store has answered that it has no envelope.
    """

    def __init__(self) -> None:
        self._since: dict[str, float] = {}

    async def remove(self, stores: IntakeStores, listed: set[str], waiting: Iterable[str], now: float) -> None:
        """Remove the pieces of at most one intake.

        ``listed``: the names in the newest listing. ``waiting``: the intakes that are known to wait.
        """
        envelopes = listed.union(waiting)
        self._since = {name: self._since.get(name, now) for name in listed if _intake_of(name) not in envelopes}
        due = [name for name, since in self._since.items() if now - since > ABANDONED_AFTER_S]
        if not due:
            return
        intake = _intake_of(due[0])
        try:
            envelope = await stores.read_first(intake)
        except Unavailable:
            self._since.clear()  # wait anew, so that a silent store does not delay each round of filing
            return
        if envelope is None:
            await stores.remove(*[name for name in due if _intake_of(name) == intake][:_MAX_REMOVED])


def _intake_of(name: str) -> str:
    return name.partition(".")[0]
