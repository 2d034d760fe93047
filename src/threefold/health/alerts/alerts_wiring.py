"""Builds the channels of [alerts]. Secrets are read for each message, so a missing one never stops the protection."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from datetime import datetime
from functools import partial

from threefold.health.alerts.channels import Channel, deliver
from threefold.health.alerts.mail import MailServer
from threefold.health.alerts.messages import Message, trial_message
from threefold.health.alerts.phone import Phone
from threefold.health.alerts.webhook import Webhook
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.protocols.oauth import Tokens
from threefold.kernel.protocols.phone_address import phone_address
from threefold.settings.oauth_secrets import credentials_of
from threefold.settings.sections.alerts_section import REFERENCE_PREFIXES
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.values import is_address


def channels_of(settings: Settings, on_ntfy: Callable[[], None] | None = None) -> dict[str, Channel]:
    """Build the channels. Each e-mail address has its own, so that a rejected address does not affect the others."""
    tokens = _tokens(settings)

    def mail(recipient: str, message: Message, now: datetime) -> None:
        _mail_server(settings, tokens).send(recipient, message, now)

    channels: dict[str, Channel] = {address: partial(mail, address) for address in settings.alerts.email}
    if (webhook := settings.alerts.webhook) is not None:
        channels["webhook"] = lambda message, now: _webhook(settings, webhook, on_ntfy).send(message, now)
    if (phone := settings.alerts.phone) is not None:
        channels["phone"] = lambda message, _: _phone(settings, phone).send(message)
    return channels


def receivers_of(settings: Settings) -> list[str]:
    """Name the receivers that learn of a fault, without their secrets."""
    alerts = settings.alerts
    messages = list(channels_of(settings)) if alerts.faults else []
    return [*messages, *(["heartbeat"] if alerts.heartbeat else [])]


async def send_trial(settings: Settings, on_ntfy: Callable[[], None] | None = None) -> dict[str, str]:
    """Send a test message. Returns for each receiver why it failed, or "". For ``on_ntfy``, see `Webhook`."""
    channels, clock = channels_of(settings, on_ntfy), SystemClock()
    message = trial_message(settings.system.name, clock.new_id(), socket.gethostname())
    answers = await asyncio.gather(*(deliver(channel, message, clock.now()) for channel in channels.values()))
    return dict(zip(channels, answers, strict=True))


def heartbeat_url(settings: Settings) -> str | None:
    """The URL of [alerts] heartbeat. Raises BadInput or Refused if its secret cannot be read."""
    address = settings.alerts.heartbeat
    return address and _url(settings, "heartbeat", address)


def unreadable_secrets(settings: Settings) -> dict[str, ThreefoldError]:
    """Return the error for each receiver that needs a secret which cannot be read."""
    alerts = settings.alerts

    def read_login() -> None:
        _mail_server(settings, None)
        if alerts.oauth:
            credentials_of(settings, alerts.oauth, None)

    readers: dict[str, Callable[[], object]] = dict.fromkeys(alerts.email, read_login)
    readers["heartbeat"] = partial(heartbeat_url, settings)
    if alerts.webhook is not None:
        readers["webhook"] = partial(_webhook, settings, alerts.webhook)
    if alerts.phone is not None:
        readers["phone"] = partial(_phone, settings, alerts.phone)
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


def connection_tests(settings: Settings) -> dict[str, Callable[[], None]]:
    """Return for each receiver a function that goes as far as it can without a message. It blocks and raises."""
    tokens = _tokens(settings)

    def mail(recipient: str) -> None:
        _mail_server(settings, tokens).try_recipient(recipient)

    tests: dict[str, Callable[[], None]] = {address: partial(mail, address) for address in settings.alerts.email}
    if (webhook := settings.alerts.webhook) is not None:
        tests["webhook"] = lambda: _webhook(settings, webhook).try_connection()
    if (phone := settings.alerts.phone) is not None:
        tests["phone"] = lambda: _phone(settings, phone).try_connection()
    return tests


def _url(settings: Settings, key: str, address: str) -> str:
    try:
        return is_address(settings.secret(address).strip()) if address.startswith(REFERENCE_PREFIXES) else address
    except ValueError:
        hint = "it needs a URL like https://chat.example/hooks/abc"
        raise BadInput(f"invalid [alerts] {key}: {address} is not an http or https URL", hint=hint) from None


def _phone(settings: Settings, address: str) -> Phone:
    try:
        return Phone(phone_address(settings.secret(address) if address.startswith(REFERENCE_PREFIXES) else address))
    except ValueError as error:
        reason, _, hint = str(error).partition("; ")
        raise BadInput(f"invalid [alerts] phone: {reason}", hint=hint) from None


def _webhook(settings: Settings, address: str, on_ntfy: Callable[[], None] | None = None) -> Webhook:
    url = _url(settings, "webhook", address)
    secret = settings.secret(settings.alerts.secret) if settings.alerts.secret else None
    return Webhook(url, secret, settings.alerts.webhook_format, on_ntfy)


def _tokens(settings: Settings) -> Tokens | None:
    alerts = settings.alerts
    if alerts.oauth is None or alerts.smtp_user is None:
        return None
    credentials = partial(credentials_of, settings, alerts.oauth, alerts.smtp_ca_file)
    return Tokens(credentials, alerts.smtp_user, "alerts.oauth", SystemClock())


def _mail_server(settings: Settings, tokens: Tokens | None) -> MailServer:
    alerts = settings.alerts
    host, _, port = (alerts.smtp_server or "").rpartition(":")
    mailbox = (
        alerts.smtp_user if alerts.oauth and "@" in (alerts.smtp_user or "") else None
    )  # it may send only as itself
    return MailServer(
        host=host.strip("[]"),
        port=int(port),
        tls=alerts.smtp_tls or ("tls" if port == "465" else "starttls"),
        ca_file=settings.path(alerts.smtp_ca_file) if alerts.smtp_ca_file else None,
        sender=alerts.email_from or mailbox or f"threefold@{socket.gethostname()}",
        user=alerts.smtp_user,
        password=settings.secret(alerts.smtp_password) if alerts.smtp_password else "",
        tokens=tokens,
    )
