"""Delivers messages through blocking clients, without delaying the event loop or the end of the process."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Final

from threefold.health.alerts.messages import Message
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.network.http_client import timed_out
from threefold.kernel.process.daemon_thread import in_own_thread
from threefold.settings.sections.alerts_section import REFERENCE_PREFIXES
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.values import is_address

# Blocks until the receiver has accepted the message. Raises ThreefoldError, without a secret in its text.
Channel = Callable[[Message, datetime], None]

SOCKET_TIMEOUT_S: Final = 10.0
_DELIVERY_TIMEOUT_S: Final = 30.0


@dataclass(frozen=True, slots=True, kw_only=True)
class AlertReceiver:
    """One receiver of a channel. Each of its functions reads the secrets again, blocks, and raises ThreefoldError."""

    send: Channel
    try_connection: Callable[[], None]  # goes as far as it can without a message
    read_secrets: Callable[[], object]
    is_ntfy: threading.Event = field(default_factory=threading.Event)  # is set if the answer to a test shows that


def url_in(settings: Settings, key: str) -> str:
    """Return the URL that a key of [alerts] has, or refers to. Raises BadInput, Refused."""
    address: str = getattr(settings.alerts, key)
    try:
        return is_address(settings.secret(address).strip()) if address.startswith(REFERENCE_PREFIXES) else address
    except ValueError:
        hint = "it needs a URL like https://chat.example/hooks/abc"
        raise BadInput(f"invalid [alerts] {key}: {address} is not an http or https URL", hint=hint) from None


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
