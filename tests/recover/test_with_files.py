"""`recover`, `list`, `verify` and `eject` on a site whose files a real agent protects."""

from __future__ import annotations

import json
import shlex
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.postgres.cluster import Cluster
from tests.support.sites.protect_process import Site, site, until
from tests.support.storage.files import write_files
from tests.support.storage.written_versions import found_in
from threefold.postgres.server.process import Server

WAIT = "FIRST 2 (threefold, threefold_files)"
ON_COMMAND_LINE = {"synchronous_standby_names": WAIT}  # the site's own value there would override ALTER SYSTEM
CONFIRMING = "SELECT FROM pg_stat_replication WHERE application_name = 'threefold_files' AND flush_lsn IS NOT NULL"


@asynccontextmanager
async def _protected_until_disaster(here: Site) -> AsyncIterator[None]:
    protecting, agent = await here.protect(), here.run("files", "run")
    await until(lambda: here.primary.sql(CONFIRMING), "a confirming agent")
    await here.primary.set(synchronous_standby_names=WAIT)
    assert await here.primary.sql("SHOW synchronous_standby_names") == [(WAIT,)]
    yield
    protecting.kill()
    agent.kill()
    here.destroy_primary()


async def _upload(here: Site, files: dict[str, bytes]) -> None:
    write_files(here.home / "docs", files)
    await here.primary.sql("INSERT INTO uploads VALUES (1)")


async def _value(here: Site, expression: str) -> str:
    return str((await here.primary.sql(f"SELECT ({expression})::text"))[0][0])


async def _history(here: Site) -> dict[str, bytes]:
    """Overwrites one file between commits. Returns its content at each target."""
    await here.primary.sql("CREATE TABLE uploads (n int)")
    await _upload(here, {"offer": b"snapshot", "deleted": b"deleted"})
    await here.done("snapshot")
    targets = {"immediate": b"snapshot"}
    await _upload(here, {"offer": b"time"})
    targets[await _value(here, "clock_timestamp()")] = b"time"
    await _upload(here, {"offer": b"position"})
    targets[await _value(here, "pg_current_wal_insert_lsn()")] = b"position"
    await _upload(here, {"offer": b"point"})
    await _value(here, "pg_create_restore_point('before')")
    (here.home / "docs/deleted").unlink()
    await _upload(here, {"offer": b"latest", "new/file": b"new"})
    return targets | {"name:before": b"point"}


async def _printed(here: Site, *arguments: str | Path, code: int = 0, config: Path | None = None) -> str:
    process = here.run(*arguments, config=config)
    assert await process.ended() == code, process.output
    return process.output


@pytest.mark.slow
async def test_files_come_back_for_each_target_and_after_a_disaster() -> None:
    async with site(settings=ON_COMMAND_LINE) as here:
        home = here.home
        write_files(home, {"docs/offer": b"", "key": b"secret"})
        without_files = here.configure(to="bare.toml")
        here.configure(more="".join(f'[[files]]\nname = "{name}"\npath = "{name}"\n' for name in ("docs", "key")))
        async with _protected_until_disaster(here):
            targets = await _history(here)
            await here.whole()
        expected = found_in(home / "docs") | {b"deleted": b"deleted"}
        shutil.rmtree(home / "docs")

        for number, (target, content) in enumerate(targets.items()):
            await here.done("recover", "--to", target, "--into", home / f"at{number}", "--from", "S3")
            assert (home / f"at{number}.files/docs/offer").read_bytes() == content, target
            shutil.rmtree(home / f"at{number}")
        assert (await here.done("list"))["file_sets"] == ["docs", "key"]
        verified = await here.done("verify", "--deep")
        assert [bool(each["bytes_read"]) for each in verified["files"]] == [True, True]
        await here.done("eject", "--store", "S2", "--to", home / "ejected")
        assert found_in(home / "ejected/files/docs") == expected
        assert f"| `files/key` | `{home}/key` | 1 |" in (home / "ejected/README.md").read_text()

        # The key has no free path, which fails only the key. The second run continues with it.
        here.stores["S1"].kill()
        write_files(home, {"new/data.files/key": b"other"})
        data, old = home / "new/data", here.primary.server
        here.servers.append(Server(old.binaries, data, old.port))
        command = "recover", "--into", data, "--start", "--port", str(old.port), "--production"
        first = await _printed(here, *command, "--verbose", code=1, config=without_files)
        for text in ("accepts writes", "files of key are not recovered", "1 file deleted shortly", "Add a [[files]]"):
            assert text in first
        assert "can have a row without its file" in first
        assert found_in(home / "docs") == expected
        (home / "key").unlink()
        second = json.loads((await _printed(here, *command, "--json")).splitlines()[-1])
        assert [each["complete"] for each in second["files"]] == [True, True]
        assert (home / "key").read_bytes() == b"secret"
        assert "its recovery has finished, and the database is running" in await _printed(here, *command, code=3)

        await here.servers[-1].stop("fast")
        again = await here.done(
            "recover", "--into", data, "--to", "name:before", "--production", "--reuse", "--accept-loss"
        )
        assert [each["into"] for each in again["files"]] == [str(home / "docs"), str(home / "key")]
        assert (home / "docs/offer").read_bytes() == b"point"
        assert [path.read_bytes() for path in home.glob("new/data.replaced/*/files/docs/offer")] == [b"latest"]


@pytest.mark.slow
async def test_a_return_to_an_earlier_time_abandons_the_later_files() -> None:
    async with site(settings=ON_COMMAND_LINE) as here:
        docs = here.home / "docs"
        docs.mkdir()
        here.configure(more='[[files]]\nname = "docs"\npath = "docs"\n')
        async with _protected_until_disaster(here):
            before, returned, _ = list(await _history(here))[1:]
        shutil.rmtree(docs)
        await here.recover("--to", returned)
        assert (docs / "offer").read_bytes() == b"position"
        shutil.rmtree(docs / "new")  # an extra file, from shortly after the target
        async with _protected_until_disaster(here):
            await _upload(here, {"second": b"second"})
            await here.done("snapshot")
        await here.done("recover", "--into", here.home / "latest")
        assert found_in(here.home / "latest.files/docs")[b"offer"] == b"position"
        assert (here.home / "latest.files/docs/second").read_bytes() == b"second"
        await here.done("recover", "--to", before, "--into", here.home / "before")
        assert (here.home / "before.files/docs/offer").read_bytes() == b"time"
        assert not (here.home / "before.files/docs/second").exists()
        await here.done("eject", "--store", "S1", "--to", here.home / "ejected")
        assert found_in(here.home / "ejected/files/docs") == found_in(here.home / "latest.files/docs")


@pytest.mark.slow
@pytest.mark.parametrize("is_used", [False, True])
async def test_an_interrupted_recovery_notices_that_the_log_has_gone_on(is_used: bool) -> None:
    async with site(settings=ON_COMMAND_LINE) as here:
        home, data, port = here.home, here.home / "data", free_port()
        write_files(home, {"docs/offer": b"old", "key": b"secret", "new/key": b"in the way"})
        here.configure(more="".join(f'[[files]]\nname = "{name}"\npath = "{name}"\n' for name in ("docs", "key")))
        recovered = Cluster(Server(here.primary.server.binaries, data, port), home)
        here.servers.append(recovered.server)
        places = "--into", data, "--files-into", home / "new", "--wal-dir", home / "wal"
        command = "recover", *places, "--start", "--port", str(port), "--production"
        async with _protected_until_disaster(here):
            await here.primary.sql("CREATE TABLE uploads (n int)")
            await here.done("snapshot")
            await _printed(here, *command, code=1)
            await _upload(here, {"offer": b"new"})
        if is_used:
            await recovered.sql("INSERT INTO uploads VALUES (2)")
        (home / "new/key").unlink()
        printed = await _printed(here, *command, "--json", code=3)
        error = json.loads(printed.splitlines()[-1])
        assert "the log has gone on" in error["error"]
        assert ("files_only" in printed, "--reuse" in error["hint"]) == (is_used, not is_used)
        if is_used:
            (note,) = json.loads(next(line for line in printed.splitlines() if "files_only" in line))["notes"]
            assert "none is lost" in note, "the earlier run's statement about a loss is repeated"
        else:
            assert await recovered.sql("SELECT n FROM uploads") == []
            await recovered.server.stop("fast")
            await _printed(here, *shlex.split(error["hint"].partition("then: threefold ")[2]))
        assert await recovered.sql("SELECT n FROM uploads") == [(2 if is_used else 1,)]
        assert (home / "new/key").read_bytes() == b"secret"
        assert is_used or (home / "new/docs/offer").read_bytes() == b"new"
