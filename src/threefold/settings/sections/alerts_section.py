"""The section [alerts]: which faults and mass changes are reported, and to which receivers."""

from __future__ import annotations

import re
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Literal

from pydantic import AfterValidator, BeforeValidator, Field, model_validator

from threefold.kernel.protocols.phone_address import phone_address
from threefold.settings.sections.oauth_sections import OAuth, check_logins
from threefold.settings.sections.values import Duration, Reference, Section, clean, is_address, is_reference

REFERENCE_PREFIXES = ("env:", "file:")


def _is_webhook(text: str) -> str:
    return is_reference(text) if text.startswith(REFERENCE_PREFIXES) else is_address(text)


def _is_phone(text: str) -> str:
    if text.startswith(REFERENCE_PREFIXES):
        return is_reference(text)
    phone_address(text)
    return text


def _is_mailbox(text: str) -> str:
    if not re.fullmatch(r"[\w.%+'=/&#-]+@[\w.-]+", text, re.ASCII):
        raise ValueError("not an e-mail address; write one like ops@example.com, and several as a list")
    return text


def _is_mail_server(text: str) -> str:
    match = re.fullmatch(r"(?:[\w.-]+|\[[0-9a-fA-F:]+\]):([0-9]{1,5})", text)
    if match is None or not 0 < int(match[1]) < 2**16:
        raise ValueError("not a mail server's address; write HOST:PORT, such as smtp.example.com:587")
    return text


def _as_list(value: object) -> object:
    return [value] if isinstance(value, str) else value


Mailbox = Annotated[str, AfterValidator(_is_mailbox), BeforeValidator(clean)]
MailServerAddress = Annotated[str, AfterValidator(_is_mail_server), BeforeValidator(clean)]


Receiver = Annotated[str, AfterValidator(_is_webhook), BeforeValidator(clean)]


class AlertsSection(Section):
    """[Messages](docs/reference/alerts.md) about faults of the protection and, from `rows` on, about mass changes.

    With this section, `threefold up` also runs `threefold records watch`, which finds the mass changes.
    """

    phone: Annotated[str, AfterValidator(_is_phone), BeforeValidator(clean)] | None = Field(
        default=None,
        repr=False,
        description="[The address of ntfy, Gotify or Telegram](docs/reference/alerts.md#phone), or better a reference "
        "to it.",
    )
    webhook: Receiver | None = Field(
        default=None, description="The URL that receives each alert as a POST with JSON, or a reference to it."
    )
    webhook_format: Literal["json", "teams", "google-chat", "discord"] | None = Field(
        default=None,
        description="[The format](docs/reference/alerts.md#webhook-formats) of the webhook's body. Absent: by the "
        "URL's path.",
    )
    secret: Reference | None = Field(
        default=None, description="The key that signs the webhook's requests. Absent: no signature."
    )
    email: Annotated[tuple[Mailbox, ...], BeforeValidator(_as_list)] = Field(
        default=(), description="The addresses that receive each alert by e-mail."
    )
    email_from: Mailbox | None = Field(
        default=None, description="The sender's address. Absent: threefold@HOST; with OAuth, `smtp_user`."
    )
    smtp_server: MailServerAddress | None = Field(
        default=None, description="The mail server, as HOST:PORT. Required for e-mail."
    )
    smtp_tls: Literal["starttls", "tls", "none"] | None = Field(
        default=None, description="How the connection is encrypted. Absent: `tls` for port 465, else `starttls`."
    )
    smtp_ca_file: Path | None = Field(
        default=None, description="A PEM file of certificates to trust, in addition to the system's."
    )
    smtp_user: str | None = Field(default=None, description="The user at the mail server. Absent: no login.")
    smtp_password: Reference | None = Field(default=None, description="The user's password.")
    oauth: OAuth | None = Field(
        default=None, description="OAuth 2 instead of a password, with the keys of [crm.mail.oauth]."
    )
    heartbeat: Receiver | None = Field(
        default=None,
        description="A URL that [is called while the system is protected](docs/reference/alerts.md#heartbeat), or a "
        "reference to it.",
    )
    faults: bool = Field(default=True, description="Whether faults are reported. With false, only mass changes are.")
    delay: Duration = Field(
        default=timedelta(seconds=30), description="How long a fault, or its end, lasts before it is reported."
    )
    messages: Literal["grouped", "single"] = Field(
        default="grouped",
        description="For e-mail and the phone: [one message for all faults of one "
        "cause](docs/reference/alerts.md#one-event-one-message), or one for each fault.",
    )
    webhook_messages: Literal["grouped", "single"] = Field(
        default="single", description="The same for the webhook. `threefold init` writes `grouped`."
    )
    reminder: Duration = Field(
        default=timedelta(days=1),
        description="A critical grouped message is repeated after this time, and a warning after seven times as long. "
        "0s: never.",
    )
    max_snapshot_age: Duration = Field(
        default=timedelta(days=2), description="A snapshot is overdue after this time. 0s: never."
    )
    max_scrub_age: Duration = Field(
        default=timedelta(days=40), description="A scrub is overdue after this time. 0s: never."
    )
    max_drill_age: Duration | None = Field(
        default=None,
        description="A drill is overdue this long after the last passed one. 0s: never. Absent: two days after it is "
        "due by [drill].",
    )
    max_upgrade_age: Duration = Field(
        default=timedelta(hours=6), description="`threefold upgrade finish` is overdue after this time. 0s: never."
    )
    max_files_lag: Duration = Field(
        default=timedelta(minutes=15), description="A changed file is overdue in the stores after this time. 0s: never."
    )
    refresh: Duration = Field(
        default=timedelta(minutes=5),
        ge=timedelta(seconds=1),
        description="How often the times of snapshots, scrubs and drills are read from the stores. A lower value also "
        "shortens the intervals of most [checks](docs/reference/checks.md).",
    )
    rows: int = Field(
        default=1000, ge=1, description="A transaction that updates or deletes this many rows raises an alert."
    )
    table_percent: float = Field(
        default=5,
        gt=0,
        le=100,
        description="A transaction that updates or deletes this percentage of one table raises an alert.",
    )
    table_rows: int = Field(default=50, ge=1, description="The number of rows from which `table_percent` applies.")
    ignore: tuple[str, ...] = Field(
        default=(), description="Tables that raise no alert, as patterns such as `staging.*`."
    )
    interval: Duration = Field(
        default=timedelta(seconds=10), gt=timedelta(0), description="How often to check for new changes."
    )

    def is_grouped(self, receiver: str) -> bool:
        """Return whether a receiver gets one message for all faults of one cause."""
        return (self.webhook_messages if receiver == "webhook" else self.messages) == "grouped"

    @model_validator(mode="after")
    def _complete_mail_settings(self) -> AlertsSection:
        if bool(self.email) != bool(self.smtp_server):
            raise ValueError("email and smtp_server are required together")
        check_logins(self.oauth, ("smtp_user", self.smtp_user, self.smtp_password))
        if self.smtp_user is not None and self.smtp_tls == "none":
            raise ValueError('a login requires TLS: with smtp_tls = "none" its secret would be sent in plain text')
        return self
