"""A large transfer ends soon after its store stops answering, but not because it is slow."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from threefold.kernel.clock import SystemClock
from threefold.storage.stores.failures import SILENT, RequestFailure
from threefold.storage.stores.time_limits import Peer

pytestmark = pytest.mark.usefixtures("virtual_time")

_BULK_TIMEOUT_S = 60.0
_REQUEST_TIMEOUT_S = 5.0


class _Store:
    """A store that answers small requests if ``is_available`` is true for the seconds since the transfer began."""

    def __init__(self, is_available: Callable[[float], bool]) -> None:
        self._is_available = is_available
        self.requests = 0

    async def answers(self) -> bool:
        self.requests += 1
        if self._is_available(SystemClock().monotonic() - self.began):
            return True
        await asyncio.sleep(_REQUEST_TIMEOUT_S)
        return False

    async def transfer(self, seconds: float) -> tuple[bool, float]:
        """Whether a transfer that needs ``seconds`` was completed, and after how long it ended."""
        self.began = SystemClock().monotonic()
        try:
            async with Peer((), self.answers).limit(_BULK_TIMEOUT_S, watched=True):
                await asyncio.sleep(seconds)
            complete = True
        except TimeoutError:
            complete = False
        remaining = asyncio.all_tasks() - {asyncio.current_task()}
        await asyncio.wait_for(asyncio.gather(*remaining, return_exceptions=True), 0.1)
        return complete, SystemClock().monotonic() - self.began


@pytest.mark.parametrize("silent_from", [0.0, 3.01, 5.02, 20.5, 31.0])
async def test_a_transfer_to_a_silent_store_ends_within_15_s(silent_from: float) -> None:
    complete, seconds = await _Store(lambda at: at < silent_from).transfer(1000.0)
    assert not complete
    assert 8.0 < seconds - silent_from < 15.0


async def test_a_slow_transfer_continues_while_the_store_answers() -> None:
    store = _Store(lambda _: True)
    complete, seconds = await store.transfer(55.0)
    assert complete
    assert 55.0 <= seconds < 56.0
    assert 10 < store.requests < 30


async def test_every_second_reply_is_enough() -> None:
    answered = iter([False, True] * 50)
    assert (await _Store(lambda _: next(answered)).transfer(55.0))[0]


async def test_a_short_transfer_sends_no_additional_request() -> None:
    store = _Store(lambda _: True)
    assert (await store.transfer(2.9))[0]
    assert store.requests == 0


async def test_a_transfer_without_progress_has_a_timeout() -> None:
    complete, seconds = await _Store(lambda _: True).transfer(1000.0)
    assert not complete
    assert _BULK_TIMEOUT_S <= seconds < _BULK_TIMEOUT_S + 1


@pytest.mark.parametrize(
    ("failure", "unreachable"),
    [
        (RequestFailure(SILENT), True),
        (RequestFailure("cannot be reached"), True),
        (RequestFailure("cannot be reached through the proxy"), True),
        (RequestFailure("answered 404 NoSuchKey", 404, "NoSuchKey"), False),
        (RequestFailure("answered 503", 503), False),
        (RequestFailure("ignored the requested byte range"), False),
    ],
)
def test_only_missing_replies_mean_an_unreachable_store(failure: RequestFailure, unreachable: bool) -> None:
    assert failure.unreachable is unreachable
