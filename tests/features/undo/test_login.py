"""`threefold records` with a role that cannot write: the application's login on a terminal, by option, and in jobs."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import pty
import select
import sys
from contextlib import suppress

import pytest
import pytest_asyncio

from tests.features.undo.test_serve import ManualClock
from tests.support import forked
from tests.support.undo.application import (
    ROLE,
    SECRET,
    as_own_role,
    create_application,
    customers,
    delete_five_customers,
    files_with_secret,
)
from tests.support.undo.server import ADA, commit, finished
from tests.support.undo.site import AUTHOR, SILENT, records_site
from tests.support.waiting import HANG_S
from threefold.features.undo.records_results import RestoreRequest, UndoRequest
from threefold.features.undo.undo_session import LiveDatabase, NeedsLogin, RoleLogin
from threefold.features.undo.undo_wiring import open_records
from threefold.features.undo.web.records_jobs import LOGIN_LIFETIME_S, JobRunner, OnDemandService
from threefold.kernel.errors import BadInput, Refused

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]
SUMMARY = "5 customers, 40 related rows"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def here():
    async with records_site(prepare=create_application) as running:
        yield running
        assert files_with_secret(running.site) == []


def _on_terminal(here, words, answers) -> tuple[int, str]:
    """Runs `threefold records`, and types each answer after its question."""
    command = [sys.executable, "-m", "threefold", "records", *words, "--config", str(here.site.config)]
    environment = os.environ | here.site.environment() | as_own_role(here.site) | {"COLUMNS": "80", "NO_COLOR": "1"}
    ours, theirs = pty.openpty()
    with forked.Popen(
        command, stdin=theirs, stdout=theirs, stderr=theirs, env=environment, start_new_session=True
    ) as process:
        os.close(theirs)
        shown, position = b"", 0
        try:
            for question, answer in answers:
                while (found := shown.find(question.encode(), position)) < 0:
                    assert select.select([ours], [], [], HANG_S)[0], f"no {question!r} in:\n{shown.decode()}"
                    shown += os.read(ours, 4096)
                position = found + len(question)
                os.write(ours, f"{answer}\n".encode())
            with suppress(OSError):  # the process has closed the terminal
                while select.select([ours], [], [], HANG_S)[0] and (more := os.read(ours, 4096)):
                    shown += more
            process.wait(HANG_S)
        finally:
            process.kill()
            os.close(ours)
    return process.returncode, shown.decode()


async def test_a_terminal_is_asked_until_the_login_works(here):
    wrong = await delete_five_customers(here.site)
    answers = [
        (f"Role [{ROLE}]: ", "clerk"),
        ("Password of clerk", "of the clerk"),
        (f"Role [{ROLE}]: ", ""),
        (f"Password of {ROLE}", "mistyped"),
        (f"Role [{ROLE}]: ", ""),
        (f"Password of {ROLE}", SECRET),
    ]
    code, shown = await asyncio.to_thread(_on_terminal, here, ["undo", wrong], answers)
    assert code == 0, shown
    for text in (
        f"Changed: {SUMMARY}",
        "Role clerk lacks privileges",
        f"Wrong password for role {ROLE}",
        f"Preview: {SUMMARY}",
        f"undo {wrong} --apply --role '{ROLE}'",
    ):
        assert shown.count(text) == 1, shown
    assert not any(each in shown for each in (SECRET, "mistyped", "of the clerk"))


async def test_without_a_terminal_the_hint_names_the_option(here):
    wrong, own = await delete_five_customers(here.site), as_own_role(here.site)
    before, process = await customers(here.site), here.start("undo", wrong, **own)
    assert await process.ended() == 3
    assert all(each in process.output for each in (SUMMARY, "app.orders: 40 deleted", f"--role '{ROLE}'"))
    assert "GRANT" not in process.output
    done = await here.json("undo", wrong, "--apply", "--role", ROLE, PGPASSWORD=SECRET, **own)
    assert (done["summary"], await customers(here.site)) == (SUMMARY, before + 5)


async def test_each_failed_login_has_its_message(here, monkeypatch, tmp_path):
    async def connect(role, password=None, database=None):
        async with LiveDatabase(here.site.primary.dsn(), login=RoleLogin(role, password)).session(database) as session:
            return await session.value("SELECT current_user")

    await here.sql("CREATE DATABASE closed")
    await here.sql("REVOKE CONNECT ON DATABASE closed FROM PUBLIC; CREATE ROLE away PASSWORD 'away'")
    monkeypatch.delenv("PGPASSWORD", raising=False)
    for login, message in {
        (ROLE,): f"role {ROLE} needs a password",
        (ROLE, "wröng"): f"wrong password for role {ROLE}",
        ("nöbody", "x"): "or the role does not exist",
        ("away", "away"): "cannot log in as role away: .* not permitted to log in",
        (ROLE, SECRET, "closed"): "permission denied for database",
    }.items():
        with pytest.raises(NeedsLogin, match=message):
            await connect(*login)
    for login in (("",), ("a\0b",), (ROLE, "\udce4")):
        with pytest.raises(BadInput):
            await connect(*login)

    (tmp_path / "pgpass").touch(0o600)
    (tmp_path / "pgpass").write_text(f"*:*:*:{ROLE}:" + SECRET.replace("\\", "\\\\"))
    monkeypatch.setenv("PGPASSFILE", str(tmp_path / "pgpass"))
    assert await connect(ROLE) == ROLE
    monkeypatch.setenv("PGPASSWORD", SECRET)
    with pytest.raises(NeedsLogin, match="needs a password"):  # a page must not use the passwords of its server
        await connect(ROLE, "")


async def test_a_typed_login_serves_one_preview_and_its_apply_and_expires(here, monkeypatch):
    mistake = {"transaction": await delete_five_customers(here.site)}
    before, clock = await customers(here.site), ManualClock()
    monkeypatch.setenv(*as_own_role(here.site).popitem())

    def logins_in_memory():
        gc.collect()
        return [each for each in gc.get_objects() if isinstance(each, RoleLogin) and each.role == ROLE]

    async with here.site.parts() as parts:
        service = OnDemandService(lambda: open_records(parts))
        jobs = JobRunner(service, clock, lambda *_, **__: None)
        cleanup, earlier = asyncio.create_task(jobs.run_cleanup()), len(logins_in_memory())
        try:
            asking = await finished(jobs, await jobs.start("undo", mistake, ADA), "failed")
            assert (asking["error"]["kind"], asking["error"]["login"]["role"]) == ("Refused", ROLE)
            again = await finished(jobs, await jobs.log_in(asking["id"], ROLE, "mistyped", ADA), "failed")
            assert again["error"]["login"]["change"]["summary"] == SUMMARY
            preview = await finished(jobs, await jobs.log_in(again["id"], ROLE, SECRET, ADA))
            assert json.dumps(SECRET) not in json.dumps(preview)
            with pytest.raises(Refused, match="needs no login"):
                await jobs.log_in(preview["id"], ROLE, SECRET, ADA)
            await finished(jobs, await jobs.start("undo", mistake, ADA), "failed")

            await clock.move_to(LOGIN_LIFETIME_S)
            assert len(logins_in_memory()) == earlier
            late = await finished(jobs, await jobs.apply(preview["id"], ADA), "failed")
            assert "has expired" in late["error"]["error"]
            preview = await finished(jobs, await jobs.log_in(late["id"], ROLE, SECRET, ADA))
            assert await customers(here.site) == before
            longer = await finished(jobs, await jobs.start("undo", mistake | {"rows": "100"}, ADA, preview["id"]))
            done = await finished(jobs, await jobs.apply(longer["id"], ADA))
            assert (await customers(here.site), len(logins_in_memory())) == (before + 5, earlier)

            restore = {"table": "app.customers", "keys": "50", "to": (await here.now()).isoformat()}
            asking = await finished(jobs, await jobs.start("restore", restore, ADA, done["id"]), "failed")
            await finished(jobs, await jobs.log_in(asking["id"], ROLE, SECRET, ADA))
        finally:
            cleanup.cancel()
            await service.close()


async def test_a_role_that_is_admitted_only_to_its_own_database():
    async def prepare(site):
        await site.primary.sql(
            "CREATE ROLE shop LOGIN PASSWORD 'shop'; REVOKE CONNECT ON DATABASE postgres FROM PUBLIC"
        )
        await site.primary.sql("CREATE DATABASE shop OWNER shop")
        table = "SET ROLE shop; CREATE TABLE notes (id int PRIMARY KEY); INSERT INTO notes VALUES (1), (2)"
        await commit(site.primary.dsn(dbname="shop"), table)

    async with records_site(prepare=prepare) as own:
        moment, wrong = await own.now(), await commit(own.site.primary.dsn(dbname="shop"), "DELETE FROM notes")
        login = RoleLogin("shop", "shop")
        undo = await own.records.undo(SILENT, UndoRequest(int(wrong)), AUTHOR, login)
        restore = await own.records.restore(SILENT, RestoreRequest("notes", ("1",), moment), AUTHOR, login)
        assert (undo.summary, restore.summary) == ("2 notes", "1 row of notes")
