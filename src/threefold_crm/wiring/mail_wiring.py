"""Builds the background tasks that send and receive the CRM's e-mail from [crm.mail]."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.protocols.oauth import Tokens
from threefold.settings.oauth_secrets import credentials_of
from threefold.settings.sections.crm_sections import host_and_port
from threefold.settings.sections.sections import CrmSettings
from threefold_crm.edge import read_only_state
from threefold_crm.edge.serving_tasks import BackgroundTask
from threefold_crm.emergency_desk.issues import REPORT_PATH
from threefold_crm.erasing.erasure_ledger import ErasureLedger
from threefold_crm.mail_in.mailbox import Mailbox, MailboxReader
from threefold_crm.mail_out.compose import Identity
from threefold_crm.mail_out.sender import MailSender, keep_unsent
from threefold_crm.mail_out.sent_journal import SentJournal
from threefold_crm.mail_out.smtp import SmtpServer
from threefold_crm.mail_out.transitions import hold_if_repeated
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.readiness.outreach import waves
from threefold_crm.sql.crm_database import Database

_SMTPS_PORT = 465
_IMAP_PORT = 143
_JUDGEMENT_TIMEOUT_S = 10.0


def mail_tasks(
    settings: CrmSettings, database: Database, clock: Clock, ledger: ErasureLedger
) -> tuple[BackgroundTask, ...]:
    allowed = partial(accepts_changes, database)
    sending, mailbox = _sending(settings, database, clock, ledger, allowed), mailbox_of(settings, clock)
    if mailbox is None:
        return sending
    own = [settings.crm.mail.address or ""]
    return *sending, MailboxReader(database, clock, mailbox, own, allowed=allowed, erased=ledger.messages).run


def accepts_changes(database: Database) -> bool:
    """Decide whether the CRM accepts changes: it does not in the read-only mode that its database stores."""
    return not read_only_state.of_row(database.watch.also).on


def mailbox_of(settings: CrmSettings, clock: Clock) -> Mailbox | None:
    mail = settings.crm.mail
    if mail.imap_server is None or mail.address is None:
        return None
    host, port = host_and_port(mail.imap_server)
    return Mailbox(
        host,
        port,
        mail.imap_tls or ("starttls" if port == _IMAP_PORT else "tls"),
        _ca_file(settings),
        mail.imap_user or mail.address,
        _password(settings, mail.imap_password),
        mail.imap_folder,
        mail.imap_interval.total_seconds(),
        tokens=_tokens(settings, mail.imap_user or mail.address, mail.imap_password, clock),
    )


def smtp_server_of(settings: CrmSettings, clock: Clock) -> SmtpServer | None:
    mail = settings.crm.mail
    if mail.smtp_server is None:
        return None
    host, port = host_and_port(mail.smtp_server)
    return SmtpServer(
        host,
        port,
        mail.smtp_tls or ("tls" if port == _SMTPS_PORT else "starttls"),
        _ca_file(settings),
        mail.smtp_user,
        _password(settings, mail.smtp_password),
        tokens=_tokens(settings, mail.smtp_user, mail.smtp_password, clock),
        daily_limit=mail.daily_limit,
    )


def _sending(
    settings: CrmSettings, database: Database, clock: Clock, ledger: ErasureLedger, allowed: Callable[[], bool]
) -> tuple[BackgroundTask, ...]:
    mail, server = settings.crm.mail, smtp_server_of(settings, clock)
    if server is None or mail.address is None:
        return (partial(keep_unsent, database, clock),)
    report_path = REPORT_PATH if settings.desk.here else ""
    reads_mailbox = mail.imap_server is not None or not settings.desk.here
    identity = Identity(mail.address, mail.name, settings.crm.public_url, mail.subaddress, report_path, reads_mailbox)
    sender = partial(MailSender, database, clock, server, identity, SentJournal(settings.path(mail.journal)))
    senders = (sender(), sender(outreach=True, allowed=allowed))
    return *(partial(_send, database, ledger, one) for one in senders), partial(waves.run, database, clock, allowed)


async def _send(database: Database, ledger: ErasureLedger, sender: MailSender) -> None:
    """Run a sender. Only the stores can tell a clone from production, and mail goes on if they do not answer."""
    with suppress(ThreefoldError, TimeoutError):
        async with asyncio.timeout(_JUDGEMENT_TIMEOUT_S), database.read() as connection:
            is_copy = await ledger.is_copy(connection)
        if is_copy:
            async with database.write(SYSTEM) as tx:
                await hold_if_repeated(tx)
    await sender.run()


def _tokens(settings: CrmSettings, user: str | None, password: str | None, clock: Clock) -> Tokens | None:
    mail = settings.crm.mail
    if mail.oauth is None or user is None or password is not None:
        return None
    return Tokens(partial(credentials_of, settings, mail.oauth, mail.ca_file), user, "crm.mail.oauth", clock)


def _ca_file(settings: CrmSettings) -> Path | None:
    return settings.path(settings.crm.mail.ca_file) if settings.crm.mail.ca_file else None


def _password(settings: CrmSettings, reference: str | None) -> Callable[[], str]:
    return partial(settings.secret, reference) if reference else str
