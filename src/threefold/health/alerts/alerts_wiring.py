"""Builds the channels of [alerts]. Secrets are read for each message, so a missing one never stops the protection."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from functools import partial
from importlib import import_module

from threefold.health.alerts.channel_kinds import HEARTBEAT, MESSAGE_KINDS
from threefold.health.alerts.channels import AlertReceiver, Channel, deliver, url_in
from threefold.health.alerts.messages import trial_message
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.settings.sections.sections import Settings


def _receivers(settings: Settings) -> dict[str, AlertReceiver]:
    """Build the receivers of each channel that the settings use, by their names."""
    found: dict[str, AlertReceiver] = {}
    for kind in MESSAGE_KINDS:
        if getattr(settings.alerts, kind.name):
            found |= import_module(f"{__package__}.{kind.module}").receivers(settings)
    return found


def channels_of(settings: Settings) -> dict[str, Channel]:
    """Return for each receiver the function that sends it a message."""
    return {name: receiver.send for name, receiver in _receivers(settings).items()}


def connection_tests(settings: Settings) -> dict[str, Callable[[], None]]:
    """Return for each receiver a function that goes as far as it can without a message. It blocks and raises."""
    return {name: receiver.try_connection for name, receiver in _receivers(settings).items()}


def receivers_of(settings: Settings) -> list[str]:
    """Name the receivers that learn of a fault, without their secrets."""
    alerts = settings.alerts
    messages = list(_receivers(settings)) if alerts.faults else []
    return [*messages, *([HEARTBEAT.name] if alerts.heartbeat else [])]


async def send_trial(settings: Settings) -> tuple[dict[str, str], bool]:
    """Send a test message. Returns for each receiver why it failed, or "", and whether the webhook is ntfy."""
    receivers = _receivers(settings)
    clock = SystemClock()
    message = trial_message(settings.system.name, clock.new_id(), socket.gethostname())
    answers = await asyncio.gather(*(deliver(each.send, message, clock.now()) for each in receivers.values()))
    return dict(zip(receivers, answers, strict=True)), any(each.is_ntfy.is_set() for each in receivers.values())


def heartbeat_url(settings: Settings) -> str | None:
    """The URL of [alerts] heartbeat. Raises BadInput or Refused if its secret cannot be read."""
    return settings.alerts.heartbeat and url_in(settings, HEARTBEAT.name)


def unreadable_secrets(settings: Settings) -> dict[str, ThreefoldError]:
    """Return the error for each receiver that needs a secret which cannot be read."""
    readers: dict[str, Callable[[], object]] = {HEARTBEAT.name: partial(heartbeat_url, settings)}
    readers |= {name: receiver.read_secrets for name, receiver in _receivers(settings).items()}
    errors = {}
    for receiver, read in readers.items():
        try:
            read()
        except ThreefoldError as error:
            if isinstance(error, BadInput):
                error.hint = f"{error.hint}; `threefold alerts set` asks for it"
            errors[receiver] = error
    return errors


def check_secrets(settings: Settings) -> None:
    """Check that every secret of [alerts] can be read. Raises BadInput or Refused."""
    for error in unreadable_secrets(settings).values():
        raise error
