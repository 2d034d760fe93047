"""`threefold crm mail-test`: logs in at the servers of [crm.mail]."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import closing

from rich.markup import escape

from threefold.kernel.clock import Clock, SystemClock
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.kernel.output.words import plural
from threefold.kernel.protocols.mail_login import GUIDE, with_hint
from threefold.settings.sections.sections import load_crm
from threefold_crm.commands.crm.options import MailTestOptions
from threefold_crm.mail_in.mailbox import ImapFolder, Mailbox
from threefold_crm.mail_out.smtp import ServerFailed, SmtpServer, SmtpSession
from threefold_crm.wiring.mail_wiring import mailbox_of, smtp_server_of


async def mail_test(given: MailTestOptions) -> None:
    settings, clock = load_crm(given.config), SystemClock()
    results = {}
    if mailbox := mailbox_of(settings, clock):
        results["IMAP"] = await _result(asyncio.to_thread(_open_folder, mailbox))
    if server := smtp_server_of(settings, clock):
        results["SMTP"] = await _result(_open_session(server, clock))
    if not results:
        raise BadInput("[crm.mail] has no server", hint=f"set imap_server or smtp_server; see {GUIDE}")
    given.output.result(
        {"servers": [{"protocol": name, "ok": ok, "detail": text} for name, (ok, text) in results.items()]},
        *(f"{name}: {'[green]ok' if ok else '[red]failed'}:[/] {escape(text)}" for name, (ok, text) in results.items()),
    )
    if failed := sum(not ok for ok, _ in results.values()):
        raise Unavailable(f"cannot use {plural(failed, 'mail server')}", hint=f"check [crm.mail] in {given.config}")


async def _result(attempt: Awaitable[str]) -> tuple[bool, str]:
    try:
        return True, await attempt
    except ThreefoldError as error:
        return False, with_hint(error)
    except ServerFailed as error:
        return False, str(error)


def _open_folder(mailbox: Mailbox) -> str:
    with closing(ImapFolder(mailbox)) as folder:
        folder.open()
        return f"{mailbox.folder} of {mailbox.user} has {plural(folder.messages, 'message')}"


async def _open_session(server: SmtpServer, clock: Clock) -> str:
    session = SmtpSession(server, clock)
    await session.open()
    await session.quit()
    return f"logged in as {server.user}" if server.user else "connected without a login, because smtp_user is not set"
