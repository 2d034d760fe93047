"""Tells the clients of the stores what kind of process uses them. Without a declaration, it is an urgent one."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from threefold.storage.stores.connecting.connection_policy import CallerRole


@dataclass(frozen=True, slots=True)
class Caller:
    """The work that uses the stores. ``note`` shows a line of progress.

    ``at_end`` closes connections when the work ends. Until then, stores that are opened again need no further login.
    """

    role: CallerRole = CallerRole.URGENT
    note: Callable[[str], None] = lambda _: None
    at_end: AsyncExitStack | None = None


CALLER: ContextVar[Caller] = ContextVar("caller", default=Caller())  # noqa: B039 (it is immutable)


@asynccontextmanager
async def connecting_as(role: CallerRole, note: Callable[[str], None] = lambda _: None) -> AsyncIterator[None]:
    """Declare the role of the work in this context, and keep its connections open until it ends."""
    async with AsyncExitStack() as at_end:
        at_end.callback(CALLER.reset, CALLER.set(Caller(role, note, at_end)))
        yield
