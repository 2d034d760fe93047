"""All waiting in tests, so that no result depends on the speed of the machine.

A test waits for a condition, with `until` or `Polls`, and gives up only after `HANG_S`. To show that something does not
happen, it waits for an event that shows that the product had its chance. To show that the product does not wait for
something, it makes that endless (`forever`). Code without sockets and processes runs in virtual_time.py.
tests/project/test_waiting.py refuses other sleeps, short time-outs and upper bounds on time.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, tzinfo
from functools import cache

HANG_S = 240.0  # what does not happen in this time counts as hung; two cores are shared by many
_FIRST_POLL_S = 0.01
_POLL_S = 0.05
_MAX_FURTHER_PAUSE_S = 0.2
_BEFORE_MIDNIGHT_S = 60


class Failed(AssertionError):
    """A process has failed, or a condition was not reached. The message contains the output."""


class TimedOut(Failed):
    """A process or a site did not reach a state in time. CI repeats such a test once (ci_rules.py).

    A wait for data, such as a row or a message, never raises it: what does not arrive may be lost.
    """


class Polls:
    """The attempts of a wait, for ``for`` or ``async for``. The loop raises ``raises`` if it is not left in time."""

    def __init__(
        self,
        what: str,
        within: float = HANG_S,
        output: Callable[[], str] = lambda: "",
        *,
        raises: type[Failed] = Failed,
        every: float = _POLL_S,
    ) -> None:
        self._error = lambda: raises(f"no {what} within {within} s: {output()[-3000:]}")
        self._end = time.monotonic() + within
        self._every = every
        self._pause = 0.0

    def _next_pause(self) -> float:
        pause = self._pause
        if pause and time.monotonic() > self._end:
            raise self._error()
        self._pause = min(2 * pause or _FIRST_POLL_S, self._every)
        return pause

    def __iter__(self) -> Iterator[None]:
        while True:
            time.sleep(self._next_pause())
            yield

    def __aiter__(self) -> Polls:
        return self

    async def __anext__(self) -> None:
        if pause := self._next_pause():
            await asyncio.sleep(pause)


async def until(
    done: Callable[[], object],
    what: str,
    within: float = HANG_S,
    output: Callable[[], str] = lambda: "",
    *,
    raises: type[Failed] = Failed,
    every: float = _POLL_S,
) -> None:
    """Waits until ``done``, which may be a coroutine function, returns something true.

    A coroutine usually opens connections, and twenty attempts a second take up to a quarter of a core from the other
    tests. So its pauses grow by a tenth of the time waited, unless ``every`` is another than the default.
    """
    began = time.monotonic()
    async for _ in Polls(what, within, output, raises=raises, every=every):
        answer = done()
        if await answer if inspect.isawaitable(answer) else answer:
            return
        if inspect.isawaitable(answer) and every == _POLL_S:
            await asyncio.sleep(min((time.monotonic() - began) / 10, _MAX_FURTHER_PAUSE_S))


async def next_poll(seconds: float = _POLL_S) -> None:
    """The pause in a loop that ends by a condition. time_limit.py ends the loop if it hangs."""
    await asyncio.sleep(seconds)


async def run_ready_tasks() -> None:
    """Lets the other tasks run until they wait for a socket, a thread or a timer."""
    for _ in range(50):
        await asyncio.sleep(0)


async def forever() -> None:
    await asyncio.Event().wait()


async def delay(seconds: float) -> None:
    """A delay that is the injected fault, the moment of a kill, or the pace of a workload."""
    await asyncio.sleep(seconds)


def delay_thread(seconds: float) -> None:
    """Like `delay`, outside a coroutine."""
    time.sleep(seconds)


async def outlast(seconds: float) -> None:
    """Lets a period pass that the product measures by a real clock, such as a lock. Longer is never wrong."""
    await asyncio.sleep(max(0.0, seconds))


def pass_midnight(zone: tzinfo = UTC) -> None:
    """Waits for the next day if it is about to begin, so that the test and the product read the same date."""
    now = datetime.now(zone)
    left_s = 24 * 3600 - (now - now.replace(hour=0, minute=0, second=0, microsecond=0)).total_seconds()
    if left_s < _BEFORE_MIDNIGHT_S:
        time.sleep(left_s + 1)


def midday_zone() -> str:
    """Returns a value of TZ in which it is 13 o'clock, so that `up` starts no regular job of crm or shop in a test."""
    return f"Etc/GMT{datetime.now(UTC).hour - 13:+d}"


async def observe(seconds: float) -> None:
    """Gives the product time to do something wrong, where no event shows that it had its chance.

    A slow machine cannot fail such a test, but it can miss the fault. tests/project/test_waiting.py counts these calls.
    """
    await asyncio.sleep(seconds)


@cache
def _seconds_per_million_steps() -> float:
    began = time.thread_time()
    for step in range(250_000):
        str(step)
    return 4 * (time.thread_time() - began)


@contextmanager
def processor_budget(million_steps: float) -> Iterator[None]:
    """Fails if this thread works longer than a simple loop of so many steps does on this machine.

    For finding work that is quadratic in a large input.
    """
    began = time.thread_time()
    yield
    used = (time.thread_time() - began) / _seconds_per_million_steps()
    assert used < million_steps, f"the work of {used:.0f} million steps"
