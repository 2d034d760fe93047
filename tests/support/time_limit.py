"""A test that hangs fails with the place where each task and thread waits, and the run goes on.

pytest-timeout and pytest's own `faulthandler_timeout` do not show the waiting coroutines, and they stop their timer at
the first failure, so the cleanup of the test could hang again.
"""

from __future__ import annotations

import asyncio
import faulthandler
import gc
import inspect
import math
import signal
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import suppress

import pytest

_SLOW_FACTOR = 6
_CLEANUP_S = 30.0
_FRAMES = 8


class TimeLimitExceeded(pytest.fail.Exception, SystemExit):
    """asyncio passes a SystemExit on from any task or callback. After a failure, pytest runs the other finalizers."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--time-limit",
        type=float,
        default=600.0,
        metavar="SECONDS",
        help=f"for each phase of a test (default: 600; 0: none); {_SLOW_FACTOR} times that for slow tests",
    )
    parser.addoption(
        "--stop-at", type=float, default=math.inf, metavar="TIME", help="no limit ends later, in seconds since 1970"
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Iterator[None]:
    return (yield from _limited(item))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    return (yield from _limited(item))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Iterator[None]:
    return (yield from _limited(item))


@pytest.hookimpl(trylast=True)
def pytest_unconfigure(config: pytest.Config) -> None:
    """Python waits for all threads when it exits, also for one that hangs. xdist ends its workers itself."""
    limit_s = config.getoption("time_limit")
    if limit_s and not hasattr(config, "workerinput"):
        faulthandler.dump_traceback_later(2 * min(limit_s, _CLEANUP_S), exit=True, file=sys.__stderr__)


def _limited(item: pytest.Item) -> Iterator[None]:
    """At the limit, a coroutine is cancelled, so that it cleans up. What still runs is interrupted again and again."""
    slow = any(map(item.get_closest_marker, ("slow", "scenarios", "soak")))
    limit_s = item.config.getoption("time_limit") * (_SLOW_FACTOR if slow else 1)
    limit_s = min(limit_s, max(_CLEANUP_S, item.config.getoption("stop_at") - time.time()))
    reports: list[str] = []

    def expire(*_: object) -> None:
        reports.append("\n".join([f"not finished within {limit_s:g} s", *_waiting_tasks(), *_other_threads()]))
        if len(reports) > 1 or not _cancel(item):
            raise TimeLimitExceeded(reports[0])

    before = signal.signal(signal.SIGALRM, expire)
    signal.setitimer(signal.ITIMER_REAL, limit_s, min(limit_s, _CLEANUP_S))
    try:
        result = yield
    except asyncio.CancelledError:
        if not reports:
            raise
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    if reports:
        raise TimeLimitExceeded(reports[0])
    return result


def _tasks() -> set[asyncio.Task[object]]:
    with suppress(RuntimeError):  # no event loop runs
        return asyncio.all_tasks()
    return set()


def _cancel(item: pytest.Item) -> bool:
    """Cancels the test's own task, if it has one. Other tasks may belong to fixtures that later tests need."""
    for task in _tasks():
        if getattr(task.get_coro(), "__name__", None) == getattr(item, "originalname", ""):
            task.get_loop().call_soon_threadsafe(task.cancel)
            return True
    return False


def _waiting_tasks() -> Iterator[str]:
    for task in _tasks():
        yield f"task {task.get_name()}{', cancelled' if task.cancelling() else ''}:"
        step = task.get_coro()
        while frame := getattr(step, "cr_frame", None) or getattr(step, "ag_frame", None):
            yield f"  {frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_qualname}"
            if getattr(step, "cr_running", False):  # Python 3.11's cr_await can read past the end of running code
                break
            step = getattr(step, "cr_await", None) or getattr(step, "ag_await", None)
            if type(step).__name__.startswith("async_generator_a"):  # `asend` and `athrow` hide their generator
                step = next(filter(inspect.isasyncgen, gc.get_referents(step)), None)


def _other_threads() -> Iterator[str]:
    frames = sys._current_frames()
    for thread in threading.enumerate():
        if thread is not threading.current_thread() and thread.ident in frames:
            yield f"thread {thread.name}:"
            for each in traceback.extract_stack(frames[thread.ident], _FRAMES):
                yield f"  {each.filename}:{each.lineno} in {each.name}"
