"""OAuth 2 from the settings to a real Dovecot and a real SMTP server, with a local token server."""

from __future__ import annotations

import asyncio
import json
import logging
import traceback
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.crm.database import crm
from tests.support.crm.imap_server import imap_server
from tests.support.crm.mail_samples import message
from tests.support.crm.mail_sender import answer, new_case, sender
from tests.support.ports import free_port
from tests.support.processes import Process
from tests.support.token_server import CLIENT_SECRET, USER, oauth_smtp, token_server
from threefold.host.systemd.system_settings import read_system
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Unavailable
from threefold.settings.sections.sections import load_crm
from threefold_crm.mail_in.mailbox import ImapFolder, MailboxReader
from threefold_crm.wiring.mail_wiring import mailbox_of, smtp_server_of

pytestmark = pytest.mark.filterwarnings("ignore:Session.login_data")
IMAP = 'imap_server = "127.0.0.1:993"\n'
OAUTH = '[crm.mail.oauth]\ntoken_url = "http://127.0.0.1/token"\nclient_id = "app"\nclient_secret = "file:secret"\n'


def settings_file(folder: Path, mail: str) -> Path:
    (folder / "crm.toml").write_text(f'[crm]\ndsn = ""\n[crm.mail]\naddress = "{USER}"\n{mail}')
    return folder / "crm.toml"


@pytest.fixture
def provider(tmp_path):
    with token_server() as tokens, imap_server(tokens.url) as imap, oauth_smtp(tokens, tmp_path / "pem") as smtp:
        servers = f'ca_file = "pem"\nimap_server = "127.0.0.1:{imap.port}"\nimap_tls = "none"\n{smtp.settings}'
        yield tokens, imap, smtp, settings_file(tmp_path, servers + tokens.settings("crm.mail", tmp_path))


async def test_mail_waits_while_a_login_fails_and_no_secret_is_kept(provider, tmp_path, caplog) -> None:
    caplog.set_level(logging.DEBUG)
    tokens, imap, smtp, file = provider
    settings, clock, errors = load_crm(file), SystemClock(), []
    async with crm(wait=60) as desk:
        reader = MailboxReader(desk.database, clock, mailbox_of(settings, clock), [USER])
        worker, case = sender(desk.database, smtp_server_of(settings, clock), tmp_path / "sent"), await new_case(desk)

        async def exchange() -> tuple[int, int, int]:
            """One more message each way. Returns how many were filed and sent, and the requests for tokens."""
            imap.add(USER, message(subject="by OAuth"), flags=["\\Answered"])  # so it gets no receipt
            await answer(desk, case)
            await reader.check()
            while await worker.step():
                pass
            errors.extend(
                await desk.pg.sql("SELECT i.error || i.hint, s.error FROM crm.mailboxes i, crm.mail_server s")
            )
            filed = await desk.pg.sql("SELECT 1 FROM crm.queries WHERE subject = 'by OAuth'")
            return len(filed), len(smtp.senders), len(tokens.requests)

        assert await exchange() == (1, 1, 2)
        assert await exchange() == (2, 2, 2)
        tokens.valid.clear()
        assert await exchange() == (3, 3, 4)
        tokens.valid.clear()
        tokens.answer = 200, {"access_token": "SECRET-without-permission"}
        assert await exchange() == (3, 3, 6)
        assert all("permission for this mailbox" in each for each in errors[-1])
        tokens.answer = 503, b""
        assert await exchange() == (3, 3, 8)
        assert all("HTTP status 503" in each for each in errors[-1])
        tokens.answer = None
        (tmp_path / "client.secret").write_text("SECRET-old")
        assert await exchange() == (3, 3, 10)
        assert all("invalid_client: wrong: (hidden)" in each for each in errors[-1])
        (tmp_path / "client.secret").write_text(CLIENT_SECRET)
        assert (await exchange(), errors[-1]) == ((7, 7, 12), ("", ""))
    kept = str([errors, *(vars(each) for each in caplog.records if each.name != "mail.log")])  # that is the server's
    assert ("SECRET" in kept, "dXNlcj1" in kept) == (False, False)  # "user=" in Base64


async def test_the_command_names_the_login_that_fails(provider, tmp_path) -> None:
    _, _, smtp, file = provider
    smtp.refusal = "535 5.7.139 Authentication unsuccessful, SmtpClientAuthentication is disabled for the Tenant."
    process = Process(["-m", "threefold", "crm", "mail-test", "--json", "--config", str(file)], tmp_path / "log", {})
    assert await process.ended() == 1, process.output
    reading, sending = next(json.loads(line) for line in process.output.splitlines() if '"result"' in line)["servers"]
    assert (reading["ok"], sending["ok"], "SECRET" in process.output) == (True, False, False)
    assert f"{smtp.refusal} (hidden) (hidden); hint: in Exchange Online, run Set-CASMailbox" in sending["detail"]


async def test_an_imap_refusal_after_a_challenge_is_shown_without_the_token(tmp_path, caplog) -> None:
    """Google refuses in two steps."""

    async def serve(reader, writer) -> None:
        with closing(writer):
            writer.write(b"* OK\r\n")
            while (line := await reader.readline()) and b"AUTHENTICATE" not in line:
                writer.write(b"* CAPABILITY IMAP4rev1 AUTH=XOAUTH2\r\n%s OK done\r\n" % line.split()[0])
            writer.write(b"+ \r\n")
            sent = await reader.readline()
            writer.write(b"+ e30=\r\n")
            if await reader.readline() == b"\r\n":
                writer.write(b"%s NO Invalid credentials %s" % (line.split()[0], sent))

    caplog.set_level(logging.DEBUG)
    with token_server() as tokens, closing(await asyncio.start_server(serve, "127.0.0.1", port := free_port())):
        mail = f'imap_server = "127.0.0.1:{port}"\nimap_tls = "none"\n{tokens.settings("crm.mail", tmp_path)}'
        folder = ImapFolder(mailbox_of(load_crm(settings_file(tmp_path, mail)), SystemClock()))
        with closing(folder), pytest.raises(Unavailable, match=r"Invalid credentials \(hidden\)") as caught:
            await asyncio.to_thread(folder.open)
    assert "dXNlcj1" not in caplog.text + "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize(
    ("mail", "told"),
    [
        (IMAP, "a section oauth replaces the password"),
        (IMAP + 'imap_password = "env:A"\n' + OAUTH, "no login uses the section oauth"),
        (IMAP + OAUTH.replace("127.0.0.1", "login.invalid"), "write an https URL"),
        ('imap_server = "mail.invalid:143"\nimap_tls = "none"\n' + OAUTH, "requires TLS"),
        ('smtp_server = "mail.invalid:25"\nsmtp_tls = "none"\nsmtp_user = "a"\n' + OAUTH, "requires TLS"),
        (IMAP + OAUTH.replace("file:secret", "SECRET"), "not a reference"),
        (IMAP + OAUTH.replace("//", "//a:SECRET@"), "contains a login"),
        (IMAP + OAUTH.replace("client_id", "#"), "client_id with"),
        (IMAP + OAUTH + 'service_account_key = "env:A"', "service_account_key replaces"),
        (IMAP + OAUTH + 'tenant = "a"', "unknown key crm.mail.oauth.tenant"),
    ],
)
def test_invalid_settings_are_refused_when_they_are_read(tmp_path, mail: str, told: str) -> None:
    with pytest.raises(BadInput, match=told) as caught:
        load_crm(settings_file(tmp_path, mail))
    assert "SECRET" not in caught.value.message


def test_the_daily_limit_reaches_the_sender(tmp_path) -> None:
    settings = load_crm(settings_file(tmp_path, 'smtp_server = "mail.invalid:587"\ndaily_limit = 300\n'))
    assert smtp_server_of(settings, SystemClock()).daily_limit == 300


def test_the_service_may_read_the_secret(tmp_path) -> None:
    assert tmp_path / "secret" in read_system("crm", settings_file(tmp_path, IMAP + OAUTH)).needed_files(["crm"])
