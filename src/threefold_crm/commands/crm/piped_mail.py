"""`threefold crm mail-in`: files one e-mail message that a mail server passes to it."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import BinaryIO, Final

from threefold.cli.shared.common import execute
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Unavailable
from threefold.settings.sections.sections import CrmSettings, load_crm
from threefold_crm.commands.crm.mail_deferral import deferring
from threefold_crm.commands.crm.options import (
    MailInOptions,
)
from threefold_crm.datalog.change_hub import publish_once
from threefold_crm.edge import read_only_state
from threefold_crm.erasing.erasure_ledger import ErasureLedger
from threefold_crm.mail_in import filing, parser
from threefold_crm.mail_in.filing import Filed, MailOutcome
from threefold_crm.mail_in.parser import Mail
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.wiring.database_wiring import database_of, primary_of
from threefold_crm.wiring.ledger_wiring import ledger_of, read_ledger

_BLOCK_SIZE: Final = 2**20
_SENTENCES: Final = {
    MailOutcome.ISSUE: "filed as a new issue",
    MailOutcome.ANSWER: "filed as the customer's answer",
    MailOutcome.NOTE: "filed as an internal note",
    MailOutcome.SET_ASIDE: "set aside on the page Incoming mail",
    MailOutcome.DISMISSED: "set aside and dismissed",
    MailOutcome.ERASED: "erased on request",
}


def mail_in(given: MailInOptions) -> None:
    output = given.output
    file = None if given.file == Path("-") else given.file
    if file is None and sys.stdin is not None and sys.stdin.isatty():
        raise BadInput("no message given", hint="name a file, or use a pipe: threefold crm mail-in < message.eml")
    with deferring():
        mail = parser.parse(*_read(file))
        settings = load_crm(given.config)
        ledger = ledger_of(settings, given.config, output.warn)
        filed = execute(_file(settings, ledger, mail), output)
    path = f"/records/{filed.record_kind}/{filed.record_id}" if filed.record_id else "/mail/incoming"
    link = settings.crm.public_url.rstrip("/") + path
    facts = {
        "outcome": filed.outcome.value,
        "repeated": filed.repeated,
        "reason": filed.reason or None,
        "record_kind": filed.record_kind,
        "record_id": str(filed.record_id) if filed.record_id else None,
        "link": link,
    }
    text = f"{'already ' if filed.repeated else ''}{_SENTENCES[filed.outcome]}: {link}"
    output.result(facts, text, *([filed.reason.replace("[", "(").replace("]", ")")] if filed.reason else []))


def _read(file: Path | None) -> tuple[bytes, int]:
    """The message, or its start if it is too large, and its size."""
    try:
        if file is None:
            return _read_stream(sys.stdin.buffer)
        with file.open("rb") as stream:
            return _read_stream(stream)
    except OSError as error:
        raise BadInput(
            f"cannot read {file or 'standard input'}: {error.strerror}", hint="check the name of the file"
        ) from error


def _read_stream(stream: BinaryIO) -> tuple[bytes, int]:
    raw = stream.read(parser.MAX_MESSAGE_SIZE)
    if not raw or raw.isspace():
        raise BadInput("the message is empty", hint="give a whole message, with its headers")
    return raw, len(raw) + sum(map(len, iter(lambda: stream.read(_BLOCK_SIZE), b"")))


async def _file(settings: CrmSettings, ledger: ErasureLedger, mail: Mail) -> Filed:
    own_addresses = [settings.crm.mail.address] if settings.crm.mail.address else []
    async with database_of(settings, SystemClock(), await primary_of(settings, sole=True)) as database:
        await read_ledger(database, ledger)
        erased = ledger.messages()
        async with database.write(SYSTEM, filing.REASON) as tx:
            mode = await read_only_state.read(tx.connection)
            if mode.on:
                hint = "deliver the message when that has ended"
                raise Unavailable(f"the CRM is read-only: {mode.sentence}", hint=hint)
            filed = await filing.file(tx, mail, tx.now, own_addresses, erased)
        await publish_once(database, tx.changed)
    return filed
