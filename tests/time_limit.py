"""A test that hangs fails with the place where each task and thread waits, and the run goes on.

pytest-timeout and pytest's own `faulthandler_timeout` do not show the waiting coroutines, and they stop their timer at
the first failure, so the cleanup of the test could hang again.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import suppress

import pytest

_NIGHTLY_FACTOR = 6
_CLEANUP_S = 30.0
_FRAMES = 8


class TimeLimitExceeded(SystemExit):
    """asyncio passes a SystemExit on from any task or callback, and pytest counts it as a failure."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--time-limit",
        type=float,
        default=600.0,
        metavar="SECONDS",
        help=f"for each phase of a test (default: 600; 0: none); {_NIGHTLY_FACTOR} times as long for nightly tests",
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


def _limited(item: pytest.Item) -> Iterator[None]:
    limit_s = item.config.getoption("time_limit") * (_NIGHTLY_FACTOR if item.get_closest_marker("nightly") else 1)

    def fail(*_: object) -> None:
        raise TimeLimitExceeded("\n".join([f"not finished within {limit_s:g} s", *_waiting_tasks(), *_other_threads()]))

    before = signal.signal(signal.SIGALRM, fail)
    signal.setitimer(signal.ITIMER_REAL, limit_s, min(limit_s, _CLEANUP_S))
    try:
        return (yield)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def _waiting_tasks() -> Iterator[str]:
    with suppress(RuntimeError):  # no event loop runs
        for task in asyncio.all_tasks():
            yield f"task {task.get_name()}{', told to stop' if task.cancelling() else ''}:"
            step = task.get_coro()
            while frame := getattr(step, "cr_frame", None) or getattr(step, "ag_frame", None):
                yield f"  {frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_qualname}"
                step = getattr(step, "cr_await", None) or getattr(step, "ag_await", None)


def _other_threads() -> Iterator[str]:
    frames = sys._current_frames()
    for thread in threading.enumerate():
        if thread is not threading.current_thread() and thread.ident in frames:
            yield f"thread {thread.name}:"
            for each in traceback.extract_stack(frames[thread.ident], _FRAMES):
                yield f"  {each.filename}:{each.lineno} in {each.name}"
