"""Delivers messages through blocking clients, without delaying the event loop or the end of the process."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import datetime
from functools import partial
from typing import Final

from threefold.health.alerts.messages import Message
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.network.http_client import timed_out
from threefold.kernel.process.daemon_thread import in_own_thread

# Blocks until the receiver has accepted the message. Raises ThreefoldError, without a secret in its text.
Channel = Callable[[Message, datetime], None]

SOCKET_TIMEOUT_S: Final = 10.0
_DELIVERY_TIMEOUT_S: Final = 30.0


async def deliver(channel: Channel, message: Message, now: datetime) -> str:
    """Returns why the delivery failed; empty if it succeeded."""
    return await failure_of(partial(channel, message, now))


async def failure_of(exchange: Callable[[], None]) -> str:
    """Run a blocking exchange with a receiver. Returns why it failed; empty if it succeeded.

    Uses a thread of its own: receivers that hang would exhaust the event loop's pool, which the protection needs.
    """
    try:
        async with asyncio.timeout(_DELIVERY_TIMEOUT_S):
            return await asyncio.wrap_future(in_own_thread(partial(_attempt, exchange)))
    except TimeoutError:
        return timed_out(_DELIVERY_TIMEOUT_S).message


def _attempt(exchange: Callable[[], None]) -> str:
    try:
        exchange()
    except ThreefoldError as error:
        return error.message
    except Exception as error:  # noqa: BLE001 - its text may contain a secret
        return type(error).__name__
    return ""
