"""Incoming e-mail from a real Dovecot and from standard input: each message is filed once, whatever fails."""

from __future__ import annotations

import asyncio
import json
import os
import pty
import random
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from uuid import uuid4

import psycopg
import pytest
import pytest_asyncio

from tests.support.crm.database import Crm, crm
from tests.support.crm.imap_server import ImapServer, imap_server
from tests.support.crm.mail_samples import OWN, address, deliver, message
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, cluster
from tests.support.processes import Process
from tests.support.waiting import HANG_S, delay, until
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold_crm.edge import read_only_state
from threefold_crm.edge.crm_app import edge_migrations
from threefold_crm.mail_in import parser
from threefold_crm.mail_in.mailbox import ImapFolder, Mailbox, MailboxReader
from threefold_crm.model.crm_errors import NotSaved
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import migrate

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest.fixture(scope="module")
def imap() -> Iterator[ImapServer]:
    with imap_server() as running:
        yield running


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def desk() -> AsyncIterator[Crm]:
    async with crm(wait=60) as running:
        with psycopg.connect(running.pg.dsn()) as connection:
            migrate(connection, edge_migrations())
        yield running


def reader(database: Database, box: Mailbox, **options) -> MailboxReader:
    return MailboxReader(database, SystemClock(), box, [OWN], **options)


def named(box: Mailbox, *names: object) -> list[bytes]:
    return [message(subject=f"{box.user} {name}") for name in names]


async def filed(desk: Crm, box: Mailbox, dbname: str = "postgres") -> list[str]:
    """The names of the messages from `named` that became issues."""
    rows = await desk.pg.sql("SELECT subject FROM crm.queries WHERE subject LIKE %s", [f"{box.user} %"], dbname=dbname)
    return sorted(subject.partition(" ")[2] for (subject,) in rows)


async def state(desk: Crm, box: Mailbox, columns: str) -> tuple:
    return (await desk.pg.sql(f"SELECT {columns} FROM crm.mailboxes WHERE name = %s", [box.name]))[0]


def settings_file(desk: Crm, folder: Path, more: str = "", port: int = 0) -> Path:
    dsn = f"host=127.0.0.1 port={port or desk.pg.server.port} user={SUPERUSER} dbname=postgres"
    path = folder / "threefold.toml"
    path.write_text(f'[crm]\ndsn = "{dsn}"\npassword = "env:CRM_PASSWORD"\n[crm.mail]\naddress = "{OWN}"\n{more}')
    return path


@pytest.mark.parametrize("tls", ["tls", "starttls"])
async def test_tls_is_verified_and_the_error_is_recorded(desk: Crm, imap: ImapServer, tls: str) -> None:
    box = replace(imap.new_mailbox(), tls=tls, port=imap.tls_port if tls == "tls" else imap.port)
    imap.add(box.user, *named(box, "a"))
    await reader(desk.database, box).check()
    error, hint, checked_at = await state(desk, box, "error, hint, checked_at")
    assert ("certificate is not trusted" in error, "ca_file" in hint, checked_at) == (True, True, None)
    await reader(desk.database, replace(box, ca_file=imap.ca_file)).check()
    assert await filed(desk, box) == ["a"]
    assert await state(desk, box, "error, checked_at IS NOT NULL") == ("", True)


async def test_each_wrong_setting_is_named(desk: Crm, imap: ImapServer, tmp_path: Path) -> None:
    for changes, setting in (
        ({"password": lambda: "wrong-sécret"}, "imap_password"),
        ({"folder": "Missing"}, "imap_folder"),
        ({"port": free_port()}, "imap_server"),
        ({"tls": "tls"}, "imap_tls"),
        ({"ca_file": tmp_path / "missing"}, "ca_file"),
    ):
        box = replace(imap.new_mailbox(), **changes)
        await reader(desk.database, box).check()
        error, hint = await state(desk, box, "error, hint")
        assert (error.startswith("cannot "), "cret" in error, setting in hint) == (True, False, True), error


async def test_a_silent_server_times_out(imap: ImapServer) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(Unavailable, match="timed out"):
        ImapFolder(replace(imap.new_mailbox(), port=silent.getsockname()[1]), timeout_s=0.2).open()


async def test_the_first_start_skips_old_mail_and_flags_hide_nothing(desk: Crm, imap: ImapServer) -> None:
    box, long_ago = imap.new_mailbox(), datetime.now(UTC) - timedelta(days=400)
    imap.add(box.user, *named(box, "old"), at=long_ago)
    imap.add(box.user, *named(box, "seen"), flags=["\\Seen"])
    imap.add(box.user, *named(box, "answered"), flags=["\\Answered"])
    imap.add(box.user, *named(box, "unseen"))
    await reader(desk.database, box).check()
    assert (await filed(desk, box), await state(desk, box, "skipped")) == (["answered", "seen", "unseen"], (1,))
    imap.add(box.user, *named(box, "moved"), at=long_ago)
    await reader(desk.database, box).check()
    assert await filed(desk, box) == ["answered", "moved", "seen", "unseen"]
    receipts = await desk.pg.sql("SELECT subject FROM crm.outgoing_mail WHERE subject LIKE %s", [f"{box.user} %"])
    assert sorted(subject.split()[1] for (subject,) in receipts) == ["seen", "unseen"]
    with imap.client(box.user) as client:
        assert client.select_folder("INBOX", readonly=True)[b"EXISTS"] == 5
        assert len(client.search("SEEN")) == 1


async def test_a_renumbered_folder_is_read_again(desk: Crm, imap: ImapServer) -> None:
    box = replace(imap.new_mailbox(), folder="Störungen")
    a, b, c, d = named(box, *"abcd")
    for messages, expected in (([], ""), ([a, b, c], "abc"), ([d, b], "abcd")):
        with imap.client(box.user) as client:
            if client.folder_exists(box.folder):
                client.delete_folder(box.folder)
            client.create_folder(box.folder)
            for each in messages:
                client.append(box.folder, each)
        await reader(desk.database, box).check()
        assert (await filed(desk, box), await state(desk, box, "error")) == (list(expected), ("",))


async def test_messages_that_a_recovery_lost_are_filed_again(imap: ImapServer) -> None:
    box = imap.new_mailbox()
    async with cluster(18, all_databases=True) as pg:
        with psycopg.connect(pg.dsn()) as connection:
            migrate(connection)
        for dbname, names in (("postgres", "a"), ("postgres", "bc"), ("earlier", "d")):
            imap.add(box.user, *named(box, *names))
            async with Database(pg.dsn(dbname=dbname), SystemClock(), wait=60) as database:
                await reader(database, box).check()
            if names == "a":
                await pg.sql("CREATE DATABASE earlier TEMPLATE postgres", dbname="template1")
        assert await filed(Crm(pg, database), box, "earlier") == list("abcd")


async def test_the_position_never_passes_a_message_that_the_database_lost(desk: Crm, imap: ImapServer) -> None:
    box = imap.new_mailbox()
    imap.add(box.user, *named(box, *"abc"))
    lost: list[object] = []

    def lose_the_first_message() -> bool:
        with psycopg.connect(desk.pg.dsn()) as connection:
            first = "UPDATE crm.mailboxes SET last_uid = 0 WHERE name = %s AND last_uid = 1"
            if not lost and connection.execute(first, [box.name]).rowcount:
                lost.append(connection.execute("DELETE FROM crm.incoming_mail WHERE subject = %s", [f"{box.user} a"]))
                connection.execute("UPDATE crm.queries SET subject = 'lost' WHERE subject = %s", [f"{box.user} a"])
        return True

    await reader(desk.database, box, allowed=lose_the_first_message).check()
    assert (len(lost), await filed(desk, box)) == (1, list("abc"))


async def test_mail_waits_in_read_only_mode(desk: Crm, imap: ImapServer) -> None:
    box = imap.new_mailbox()
    imap.add(box.user, *named(box, "a"))
    waiting = reader(desk.database, box, allowed=lambda: False)
    await waiting.check()
    assert await filed(desk, box) == []
    waiting.allowed = lambda: True
    await waiting.check()
    assert await filed(desk, box) == ["a"]


async def test_a_message_that_the_server_cannot_send_blocks_no_other(desk: Crm, imap: ImapServer) -> None:
    box = imap.new_mailbox()
    imap.add(box.user, *named(box, "a"))
    for file in (imap.home / "mail" / box.user).glob("[cn][ue][rw]/*"):
        file.chmod(0)
    imap.add(box.user, *named(box, "b"))
    patient = reader(desk.database, box)
    await patient.check()
    assert await filed(desk, box) == []
    for _ in range(5):
        await patient.check()
    assert await filed(desk, box) == ["b"]
    assert await desk.pg.sql("SELECT outcome FROM crm.incoming_mail WHERE reason LIKE '%UID 1.%'") == [("set aside",)]


@pytest.mark.slow
async def test_25_mib_are_filed_and_a_larger_message_blocks_no_other(desk: Crm, imap: ImapServer) -> None:
    box, data = imap.new_mailbox(), random.Random(1).randbytes(parser.MAX_FILES_SIZE)
    fits = message(subject=f"{box.user} fits", files=[("big.zip", "application/zip", data)])
    imap.add(box.user, fits, message("Text\n" * 10, subject=box.user) + (b"x" * 1022 + b"\r\n") * 41 * 2**10)
    imap.add(box.user, *named(box, "later"))
    await reader(desk.database, box).check()
    assert await filed(desk, box) == ["fits", "later"]
    assert await desk.pg.sql("SELECT size FROM crm.attachments WHERE name = 'big.zip'") == [(len(data),)]
    [(category, reason)] = await desk.pg.sql(
        "SELECT category, reason FROM crm.incoming_mail WHERE subject = %s", [box.user]
    )
    assert (category, "41 MiB" in reason, "limit of 25 MiB" in reason) == ("too large", True, True)


async def test_a_visible_message_counts_only_after_a_confirmed_commit(desk: Crm) -> None:
    raw = message(sender=(sender := address()))
    cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"

    async def cancelled() -> bool:
        return bool(await desk.pg.sql(cancel)) or attempt.done()

    await desk.pg.set(synchronous_standby_names="absent")
    try:
        for _ in range(2):
            attempt = asyncio.create_task(deliver(desk.database, raw))
            await until(cancelled, "waiting commit")
            with pytest.raises(NotSaved):
                await attempt
            assert await desk.pg.sql("SELECT count(*) FROM crm.incoming_mail WHERE sender = %s", [sender]) == [(1,)]
    finally:
        await desk.pg.set(synchronous_standby_names="")
    assert (await deliver(desk.database, raw)).repeated


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, *(pytest.param(each, marks=pytest.mark.soak) for each in (2, 3))])
async def test_two_servers_file_each_message_once_through_kills_and_a_crash_of_the_database(
    desk: Crm, imap: ImapServer, tmp_path: Path, seed: int
) -> None:
    box, chance, total = imap.new_mailbox(), random.Random(seed), 0
    config = settings_file(desk, tmp_path, imap.settings(box.user))

    def serve() -> Process:
        arguments = ["-m", "threefold", "crm", "serve", "--config", config, "--listen", f"127.0.0.1:{free_port()}"]
        return Process(arguments, tmp_path / "serve.log", {"CRM_PASSWORD": PASSWORD})

    async def wait_for(wanted: int) -> None:
        async def reached() -> bool:
            return len(await filed(desk, box)) >= wanted

        await until(reached, f"{wanted} issues", 120, lambda: servers[0].output)

    servers = [serve(), serve()]
    try:
        for step in range(5):
            imap.add(box.user, *named(box, *range(total, total + 20)))
            await wait_for(total + 1)
            total += 20
            await delay(chance.uniform(0, 0.1))
            if step == 2:
                await desk.pg.server.stop("immediate")
                imap.add(box.user, *named(box, total))
                total += 1
                await desk.pg.server.start()
            else:
                servers[step % 2].kill()
                servers[step % 2] = serve()
        await wait_for(total)
    finally:
        for each in servers:
            each.kill()
    assert await filed(desk, box) == sorted(map(str, range(total)))
    receipts = "SELECT count(*) FROM crm.outgoing_mail WHERE purpose = 'receipt' AND subject LIKE %s"
    assert await desk.pg.sql(receipts, [f"{box.user} %"]) == [(total,)]


def pipe(*arguments: str | Path, **options) -> subprocess.CompletedProcess[bytes]:
    command = [sys.executable, "-m", "threefold", "crm", "mail-in", *arguments]
    environment = {**os.environ, "CRM_PASSWORD": PASSWORD}
    return subprocess.run(command, capture_output=True, env=environment, check=False, timeout=120, **options)


async def mail_in(folder: Path, *arguments: str | Path) -> tuple[int, dict]:
    log = folder / f"{uuid4().hex}.log"
    command = Process(["-m", "threefold", "crm", "mail-in", "--json", *arguments], log, {"CRM_PASSWORD": PASSWORD})
    return await command.ended(), json.loads(command.output.splitlines()[-1])


async def test_the_command_files_a_message_once(desk: Crm, tmp_path: Path) -> None:
    config, raw = settings_file(desk, tmp_path), message()
    piped = pipe("--config", config, input=b"From a@example.com Tue Nov 24 10:00:00 2026\n" + raw.replace(b"\r", b""))
    assert (piped.returncode, piped.stdout[:22]) == (0, b"filed as a new issue: "), piped.stderr
    (tmp_path / "a.eml").write_bytes(raw)
    code, result = await mail_in(tmp_path, tmp_path / "a.eml", "--config", config)
    assert (code, result["outcome"], result["repeated"]) == (0, "issue", True)
    assert result["link"].encode() in piped.stdout
    (tmp_path / "a.eml").write_bytes(message(sender=OWN))
    code, result = await mail_in(tmp_path, tmp_path / "a.eml", "--config", config)
    assert (code, result["outcome"]) == (0, "set aside")


async def test_the_command_tells_open_pages(desk: Crm, tmp_path: Path) -> None:
    (file := tmp_path / "a.eml").write_bytes(message())
    async with await psycopg.AsyncConnection.connect(desk.pg.dsn(), autocommit=True) as listener:
        await listener.execute("LISTEN crm_live")
        _, result = await mail_in(tmp_path, file, "--config", settings_file(desk, tmp_path))
        events = [each.payload async for each in listener.notifies(timeout=HANG_S, stop_after=1)]
    assert result["record_id"] in "".join(events)


@pytest.mark.slow
async def test_the_command_asks_for_a_retry_unless_the_message_is_saved(desk: Crm, tmp_path: Path) -> None:
    (file := tmp_path / "a.eml").write_bytes(message())
    (broken := tmp_path / "broken.toml").write_text("[crm")
    (tmp_path / "away").mkdir()
    config, away = settings_file(desk, tmp_path), settings_file(desk, tmp_path / "away", port=free_port())
    async with desk.database.write(SYSTEM) as tx:
        await read_only_state.keep(tx, read_only_state.checked("moving", None))
    attempts = {
        "read-only: moving": [file, "--config", config],
        "does not answer": [file, "--config", away],
        "broken.toml": [file, "--config", broken],
        "missing.toml": [file, "--config", tmp_path / "missing.toml"],
        "has no system": [file, "--system", "missing"],
        "the message is empty": [os.devnull, "--config", config],
    }
    results = await asyncio.gather(*(mail_in(tmp_path, *each) for each in attempts.values()))
    async with desk.database.write(SYSTEM) as tx:
        await read_only_state.keep(tx, read_only_state.WRITABLE)
    for words, (code, result) in zip(attempts, results, strict=True):
        assert (code, result["exit_code"], words in result["error"], bool(result["hint"])) == (75, 75, True, True), (
            result
        )
    code, result = await mail_in(tmp_path, file, "--config", config)
    assert (code, result["repeated"]) == (0, False)


@pytest.mark.slow
async def test_the_command_does_not_wait_at_a_terminal() -> None:
    ends = pty.openpty()
    result = pipe(stdin=ends[1])
    for each in ends:
        os.close(each)
    assert (result.returncode, b"mail-in < message.eml" in result.stderr) == (2, True)
