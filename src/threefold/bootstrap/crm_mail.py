"""Builds the background tasks that send and receive the CRM's e-mail from [crm.mail]."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

from threefold.connectivity.background import BackgroundTask
from threefold.crm.mail_out.compose import Identity
from threefold.crm.mail_out.journal import SentJournal
from threefold.crm.mail_out.sender import MailSender, keep_unsent
from threefold.crm.mail_out.smtp import SmtpServer
from threefold.crm.sql.database import Database
from threefold.kernel.clock import Clock
from threefold.settings.crm_mail import host_and_port
from threefold.settings.sections import CrmSettings

_SMTPS_PORT = 465


def mail_tasks(settings: CrmSettings, database: Database, clock: Clock) -> tuple[BackgroundTask, ...]:
    return (_sending(settings, database, clock),)


def _sending(settings: CrmSettings, database: Database, clock: Clock) -> BackgroundTask:
    mail = settings.crm.mail
    if mail.smtp_server is None or mail.address is None:
        return partial(keep_unsent, database, clock)
    host, port = host_and_port(mail.smtp_server)
    tls = mail.smtp_tls or ("tls" if port == _SMTPS_PORT else "starttls")
    server = SmtpServer(host, port, tls, _ca_file(settings), mail.smtp_user, _password(settings, mail.smtp_password))
    identity = Identity(mail.address, mail.name, settings.crm.public_url, mail.subaddress)
    return MailSender(database, clock, server, identity, SentJournal(settings.path(mail.journal))).run


def _ca_file(settings: CrmSettings) -> Path | None:
    return settings.path(settings.crm.mail.ca_file) if settings.crm.mail.ca_file else None


def _password(settings: CrmSettings, reference: str | None) -> Callable[[], str]:
    return partial(settings.secret, reference) if reference else str
