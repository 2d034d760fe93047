"""`threefold status` and `threefold check` with a real files agent, compared with what commits do."""

from __future__ import annotations

import asyncio
import re
import signal
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.health.status.test_status import StatusCommand, _commit, _run_sql, protected_site
from tests.support.fault_proxy import FINE, Act, Fault, FaultProxy
from tests.support.sites.protect_process import Site, until
from tests.support.sites.remedies import remedy_of, shown_by
from tests.support.storage.files import write_files
from tests.support.waiting import HANG_S
from threefold.protect.files.restoring.hold import RestoreHold, hold_file, write_hold


async def _until(status: StatusCommand, said: str) -> dict[str, Any]:
    answer: dict[str, Any] = {}

    async def says() -> bool:
        answer.update(await status.facts())
        return any(said in each["text"] for each in answer["reasons"])

    await until(says, said, HANG_S, lambda: str(answer))
    assert not answer["protected"]
    return answer


async def _follow_hint(env: Site, answer: dict[str, Any], said: str) -> None:
    hint = next(each["hint"] for each in answer["reasons"] if said in each["text"])
    await _run_sql(env, hint.partition("on the primary: ")[2].partition(";")[0])


@pytest.mark.slow
async def test_the_status_follows_the_agent_and_its_hints_work(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with protected_site(capsys) as (env, _, status):
        await _run_sql(env, "CREATE TABLE django_migrations AS SELECT 'a.pdf' AS path")
        await until(lambda: _names_django(status), "the warning about Django")
        env.configure(more='[[files]]\nname = "keys"\npath = "settings.py"')
        await until(lambda: _names_django(status), "the warning about Django's uploads")
        (env.home / "media").mkdir()
        (env.home / "media/a.pdf").write_text("a")
        query = "SELECT path FROM django_migrations"
        media = f'[[files]]\nname = "media"\npath = "media"\ndatabase = "postgres"\nreferences = "{query}"'
        env.configure(more=media)
        await _until(status, "Django in database postgres keeps keys in files")
        monkeypatch.setenv("THREEFOLD_SYSTEM__ACCEPT", '["keys:postgres"]')
        await _until(status, "has not run yet")
        held = hold_file(env.home, (await status.facts())["system"], "media")
        write_hold(held, RestoreHold("media", str(env.home / "media"), 0, "data"))
        assert "until `threefold recover` has restored" in str((await status.facts())["reasons"])
        held.unlink()

        with ExitStack() as stack:
            agent = env.run("files", "run", log="files", config=_without_journal(env, stack, media))
            remedy = await remedy_of(env, "files/media/not-awaited")
            assert "change this once `threefold files run" in await shown_by(env, remedy, "check")
            agent.kill()

        agent = env.run("files", "run", log="files")
        await until(lambda: _has_counted(status), "the first copy")
        await _follow_hint(env, await _until(status, "do not wait for them"), "do not wait for them")
        await status.until_protected()
        (files,) = (await status.facts())["files"]
        assert (files["rpo_seconds"], files["synchronous"], files["files"]) == (0, True, 1)
        checked = env.run("check", "--json")
        await checked.ended()
        assert "every save waits for threefold and threefold_files" in checked.output
        assert "rows refer to 1 file; all are present" in checked.output

        agent.signal(signal.SIGSTOP)
        commit = asyncio.create_task(_commit(env, ""))
        await _until(status, "saves wait: the files agent threefold_files has stopped confirming")
        agent.kill()
        answer = await _until(status, "saves wait: the files agent threefold_files is not connected")
        assert not commit.done()
        await _follow_hint(env, answer, "saves wait")
        await asyncio.wait_for(commit, HANG_S)
        answer = await _until(status, "new files are not protected")
        assert not any("saves" in each["text"] for each in answer["reasons"])

        env.configure()
        answer = await _until(status, "the stores have the set of files media, but the settings do not")
        assert (answer["stored_sets"], [each["key"] for each in answer["left_out"]]) == (["media"], ["set:media"])


def _without_journal(env: Site, stack: ExitStack, more: str) -> Path:
    """Write settings for an agent whose entries of the journal never arrive, so that it confirms nothing."""
    urls = {}
    for name, port in env.ports.items():
        proxy = stack.enter_context(FaultProxy(port))
        proxy.selector = lambda head: Act(Fault.BLACK_HOLE) if re.match(r"PUT \S*/files/journal/", head) else FINE
        urls[name] = f'url = "s3://crm-dr/threefold"\nendpoint = "http://127.0.0.1:{proxy.port}"'
    return env.configure(stores=urls, more=more, to="agent.toml")


async def _names_django(status: StatusCommand) -> bool:
    return bool((await status.facts())["applications_without_files"] == [{"name": "Django", "database": "postgres"}])


async def _has_counted(status: StatusCommand) -> bool:
    (files,) = (await status.facts())["files"]
    return files["files"] == 1 and [each["kind"] for each in files["reasons"]] == ["not-awaited"]


@pytest.mark.slow
async def test_an_agent_that_reaches_no_store_has_no_rpo(capsys: pytest.CaptureFixture[str]) -> None:
    scanned = '[[files]]\nname = "media"\npath = "media"\nwait = false\nscan = "1s"'
    async with protected_site(capsys) as (env, _, status):
        with ExitStack() as stack:
            proxies = {name: stack.enter_context(FaultProxy(port, raw=True)) for name, port in env.ports.items()}
            url = 'url = "s3://crm-dr/threefold"\nendpoint = "http://127.0.0.1:{}"'
            urls = {name: url.format(proxy.port) for name, proxy in proxies.items()}
            write_files(env.home, {"media/a.pdf": b"a"})
            env.configure(more=scanned)
            env.run("files", "run", log="files", config=env.configure(stores=urls, more=scanned, to="agent.toml"))
            await _until(status, "they are scanned")
            for proxy in proxies.values():
                proxy.do(Fault.CUT)
            write_files(env.home, {"media/b.pdf": b"b"})
            (files,) = (await _until(status, "cannot write to two stores"))["files"]
            assert files["rpo_seconds"] is None
            for proxy in proxies.values():
                proxy.heal()
            await _until(status, "they are scanned")
