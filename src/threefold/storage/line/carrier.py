"""Describes one create that shares the line, and connects it with the TCP connection that carries it.

Several wrappers lie between the caller of a create and the client that has the socket. So the client finds the
`Transfer` of its task in a context variable. Outside a transfer, the functions for clients do nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextvars import ContextVar
from dataclasses import dataclass, field
from enum import IntEnum
from math import inf
from typing import Final

SMALL_BYTES: Final = 32 * 1024  # TCP sends this much before a limit of its rate has any effect


class Urgency(IntEnum):
    """How urgent a transfer is at this moment, the most urgent first."""

    AWAITED = 0  # commits wait for it
    SPARE = 1  # it never pauses, and uses the room that the awaited transfers leave
    BACKGROUND = 2  # it leaves the line's queue empty, and pauses for slow transfers that are awaited
    PAUSED = 3  # it does not begin; if it has begun, it sends just enough to keep its request alive


@dataclass(frozen=True, slots=True)
class Rules:
    """The conditions for the background transfers of a task, and of the tasks that it starts."""

    paused: Callable[[], bool] = lambda: False
    store_rate: float = inf  # the user's limit, in bytes per second to each store
    yields: bool = True  # whether they slow down for a queue


@dataclass(eq=False, slots=True)
class Transfer:
    """One attempt to send ``size`` bytes to a store. Times are those of the event loop."""

    size: int
    need: Callable[[], Urgency]
    rules: Rules
    on_socket: Callable[[Transfer, int], None]
    on_progress: Callable[[Transfer, int], None]
    task: asyncio.Task[object] | None = field(default_factory=asyncio.current_task)
    turn: asyncio.Event = field(default_factory=asyncio.Event)
    is_slow: bool = False  # it was expected to occupy a narrow line for a noticeable time
    has_failed: bool = False  # set by the caller
    began_at: float = 0.0
    moved_at: float = 0.0  # when it began, or when bytes last arrived
    delivered: int = 0
    was_crowded: bool = False  # it has met a queue, a loss or a limit
    connection: int | None = None  # the inode of its socket
    ports: Collection[int] = ()  # not empty if its connection can only be guessed

    def let_go(self) -> None:
        """Drop what refers to the body of an ended transfer: timers and connections keep `CURRENT` for much longer."""
        last_need = self.need()
        self.need = lambda: last_need
        self.task = None


CURRENT: Final[ContextVar[Transfer | None]] = ContextVar("transfer", default=None)


def _own_transfer() -> Transfer | None:
    """Return the transfer that this task performs.

    A connection keeps the context in which it was opened, and passes it to the tasks that its later answers start.
    """
    transfer = CURRENT.get()
    return transfer if transfer is not None and transfer.task is asyncio.current_task() else None


def is_watched() -> bool:
    """Return whether this task's create may be slowed down, and so needs a connection that carries nothing else."""
    transfer = _own_transfer()
    if transfer is None or transfer.size <= SMALL_BYTES:
        return False
    return transfer.is_slow or transfer.need() is not Urgency.AWAITED


def announce(descriptor: int) -> None:
    """Name the socket that carries this task's create, and nothing else until that has ended."""
    if (transfer := _own_transfer()) is not None:
        transfer.ports = ()
        transfer.on_socket(transfer, descriptor)


def announce_ports(ports: Collection[int]) -> None:
    """Say that a library sends this task's create to one of these ports, over a socket that it does not expose."""
    if (transfer := _own_transfer()) is not None and transfer.size > SMALL_BYTES:
        transfer.ports = ports


def report_progress(size: int, *, crowded: bool) -> None:
    """Count bytes of this task's create that have arrived over a shared connection. ``crowded``: behind a queue."""
    if (transfer := _own_transfer()) is not None and transfer.connection is None:
        transfer.was_crowded |= crowded
        transfer.on_progress(transfer, size)
