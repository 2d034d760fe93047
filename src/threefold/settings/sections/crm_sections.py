"""The sections [crm] and [crm.mail]: the CRM that comes with Threefold, its e-mail address and its mail servers."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import Literal

from pydantic import Field, model_validator

from threefold.kernel import local_files
from threefold.settings.sections.alerts_section import Mailbox, MailServerAddress
from threefold.settings.sections.oauth_sections import OAuth, check_logins
from threefold.settings.sections.values import Address, Dsn, Duration, Listen, Reference, Section

Tls = Literal["starttls", "tls", "none"]


class CrmMailSection(Section):
    """The CRM's e-mail to and from customers."""

    address: Mailbox | None = Field(
        default=None,
        description="The address that messages come from and that customers write to. Required with a mail server.",
    )
    name: str = Field(default="", max_length=100, description="The sender's name, such as the company's.")
    subaddress: bool = Field(
        default=False,
        description="Ask for replies at NAME+TOKEN@DOMAIN, which identifies the issue. The mail server must deliver "
        "such addresses.",
    )
    ca_file: Path | None = Field(
        default=None, description="A PEM file of certificates to trust, in addition to the system's."
    )
    smtp_server: MailServerAddress | None = Field(
        default=None,
        description="The server that sends, as HOST:PORT. Without it, messages wait on the page Outgoing mail.",
    )
    smtp_tls: Tls | None = Field(
        default=None,
        description="With `none`, a login is allowed only on this machine. Absent: `tls` for port 465, else "
        "`starttls`.",
    )
    smtp_user: str | None = Field(default=None, description="The user at the SMTP server. Absent: no login.")
    smtp_password: Reference | None = Field(default=None, description="The user's password.")
    daily_limit: int | None = Field(
        default=None,
        ge=1,
        le=10**9,
        description="The e-mails that the account may send in a day; a notice warns if it needs more. Absent: the "
        "limit of Gmail or Microsoft 365.",
    )
    journal: Path = Field(
        default=Path(local_files.SENT_MAIL),
        description="A folder that notes each message that the SMTP server took, until the database has recorded it.",
    )
    imap_server: MailServerAddress | None = Field(
        default=None, description="The server of the mailbox, as HOST:PORT. Absent: no mailbox."
    )
    imap_tls: Tls | None = Field(
        default=None, description="`none` is allowed only on this machine. Absent: `starttls` for port 143, else `tls`."
    )
    imap_user: str | None = Field(default=None, description="The user at the IMAP server. Absent: `address`.")
    imap_password: Reference | None = Field(default=None, description="The user's password.")
    imap_folder: str = Field(default="INBOX", min_length=1, description="The folder that is read.")
    imap_interval: Duration = Field(
        default=timedelta(seconds=30), gt=timedelta(0), description="How often the folder is read."
    )
    oauth: OAuth | None = Field(default=None, description="OAuth 2 instead of a password.")

    @model_validator(mode="after")
    def _complete(self) -> CrmMailSection:
        if (self.smtp_server or self.imap_server) and self.address is None:
            raise ValueError('address is required with a mail server, such as address = "support@example.org"')
        check_logins(
            self.oauth,
            ("smtp_user", self.smtp_user, self.smtp_password),
            ("imap_server", self.imap_server, self.imap_password),
        )
        if self.smtp_user is not None and _exposed(self.smtp_server, self.smtp_tls):
            raise ValueError('a login requires TLS: with smtp_tls = "none" its secret would be sent in plain text')
        if _exposed(self.imap_server, self.imap_tls):
            raise ValueError('a login requires TLS: with imap_tls = "none" its secret would be sent in plain text')
        return self


def host_and_port(server: str) -> tuple[str, int]:
    host, _, port = server.rpartition(":")
    return host.strip("[]"), int(port)


def _exposed(server: str | None, tls: Tls | None) -> bool:
    """Whether a password or a token would leave this machine without TLS."""
    return server is not None and tls == "none" and host_and_port(server)[0] not in {"localhost", "127.0.0.1", "::1"}


class CrmSection(Section):
    """The [included CRM](docs/howto/run-the-crm.md). The protection does not depend on it."""

    listen: Listen = Field(
        default="127.0.0.1:8080",
        description="The address on which the CRM listens. Other machines need a proxy with TLS in front of it.",
    )
    public_url: Address = Field(
        default="http://localhost:8080",
        description="The URL that users open. Passkeys and devices are bound to its host name, so the recovery site "
        "has to serve the same one.",
    )
    dsn: Dsn = Field(
        description="The connection string of the CRM's database, for the role that owns it. It may name several "
        "hosts: the one that takes writes is used."
    )
    password: Reference | None = Field(default=None, description="The role's password. Absent: ~/.pgpass.")
    share_database: bool = Field(
        default=False, description="Create the CRM's tables although its database has those of another application."
    )
    site: str = Field(
        default="", description="The name of the site where this CRM runs, shown in the banner of every page."
    )
    connections: int = Field(default=10, ge=2, le=200, description="The maximum number of connections to the database.")
    trust_proxy: bool = Field(
        default=False, description="Trust the proxy's X-Forwarded-For, for rate limits, and its X-Forwarded-Host."
    )
    erasures: Path = Field(
        default=Path(local_files.ERASURES),
        description="The erasure ledger, which is applied again after every recovery. Without stores, keep it on "
        "another disk than the database.",
    )
    webhooks_to_private: bool = Field(
        default=False,
        description="Allow webhooks to private addresses. Every user who may create webhooks can then send requests "
        "there.",
    )
    records_url: Address | None = Field(
        default=None,
        description="The URL of `threefold records serve`, with which administrators take back a wrong change.",
    )
    records_token: Reference | None = Field(default=None, description="The token of [records].")
    mail: CrmMailSection = Field(default=CrmMailSection(), description="E-mail to and from customers.")

    @model_validator(mode="after")
    def _url_with_token(self) -> CrmSection:
        if (self.records_url is None) != (self.records_token is None):
            raise ValueError("records_url and records_token are required together")
        return self
