"""pg_upgrade from 15 to 18 with faults, going back, and a second site. project/docs has the upgrade without faults."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.support.ports import free_port
from tests.support.postgres.cluster import Cluster, binaries, folder
from tests.support.sites.protect_process import MASTER, PASSPHRASE, Process, Site, commit_clients, site, until
from tests.support.sites.remedies import remedy_of, shown_by
from tests.support.sites.two_sites import AWAY, HOME, TwoSites, two_sites
from tests.support.sites.upgrading import BEFORE_REGISTRATION, RELEASED, Build, earlier_build, empty_cluster, pg_upgrade
from threefold.features.failover.failover_wiring import standby_manager_of
from threefold.features.standby.machine_fit import OPEN_ANYWAY
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Passphrase, wrap
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.kernel.report import discard_event
from threefold.postgres.binaries import find_binaries, major_of
from threefold.postgres.server.control import system_identifier_of
from threefold.postgres.server.process import Server
from threefold.protect.components import site_of
from threefold.storage.stores.store import list_keys

pytestmark = pytest.mark.usefixtures("earlier_postgresql_15")


async def _note(here: Site, text: str) -> str:
    """Commits a row. Returns a time after it."""
    await here.primary.sql("CREATE TABLE IF NOT EXISTS notes (id serial PRIMARY KEY, note text)")
    await here.primary.sql("INSERT INTO notes (note) VALUES (%s)", (text,))
    return str((await here.primary.sql("SELECT clock_timestamp()"))[0][0].isoformat())


async def _recovered(here: Site, *options: str | Path) -> tuple[int | None, list[str]]:
    """Recovers beside the primary. Returns the major version and the rows."""
    server = Server(binaries(18), folder("tf-recovered-") / "data", free_port())
    here.servers.append(server)
    await here.done(
        "recover", "--into", server.data_dir, "--start", "--port", str(server.port), "--production", *options
    )
    rows = await Cluster(server, server.data_dir.parent).sql("SELECT note FROM notes ORDER BY id")
    await server.stop("immediate")
    return major_of(server.data_dir), [note for (note,) in rows]


async def _upgraded(here: Site, *options: str, major: int = 18) -> None:
    """Stops the primary, and starts the result of pg_upgrade in its place."""
    new = await empty_cluster(here, major=major)
    await here.primary.server.stop()
    await pg_upgrade(here.primary, new, *options)
    await new.server.start()
    here.primary = new


def _options_in(error: dict[str, Any]) -> list[str]:
    """The options of the `threefold recover` in a hint."""
    return str(error["hint"]).split()[2:6]


@pytest.mark.slow
async def test_both_sides_of_an_upgrade_from_18_to_19_are_recovered() -> None:
    binaries(19)
    async with site(18) as here:
        build = Build(here)
        await here.protect()
        await here.done("snapshot")
        before = await _note(here, "in 18")
        await _note(here, "last of 18")
        await build.run("upgrade", "check", "--to", "19")
        await build.run("upgrade", "begin", "--to", "19")
        await _upgraded(here, major=19)
        await build.run("upgrade", "accept")
        await build.run("upgrade", "finish")
        await _note(here, "in 19")
        assert await _recovered(here) == (19, ["in 18", "last of 18", "in 19"])
        assert await _recovered(here, "--to", before) == (18, ["in 18"])


@pytest.mark.slow
async def test_link_upgrade_with_crashes_never_returns_the_old_state_as_the_newest() -> None:
    async with site(15) as here:
        build, nowhere = Build(here), ("recover", "--into", here.home / "nothing")
        protect = await here.protect()
        await here.done("snapshot")
        before = await _note(here, "first")
        await _note(here, "last of 15")
        await here.whole()
        here.stores["S3"].kill()  # misses the whole upgrade
        await here.primary.server.stop()

        new = await empty_cluster(here, waits=False)
        await new.server.start()  # too early: pg_upgrade has not run, and no upgrade is announced
        assert await protect.ended() == 3
        unannounced = await build.run("recover", "--into", here.home / "files", "--production")
        assert "another database than the protected one" in str(unannounced["notes"])
        assert "not the result of pg_upgrade" in (await build.run("upgrade", "accept", code=3))["error"]
        await new.server.stop()
        await pg_upgrade(here.primary, new, "--link")
        await new.server.start()
        here.primary = new

        accept = build.start("upgrade", "accept")
        await accept.wait_for_output("waiting for the protection service")
        accept.kill()
        assert "synchronous_standby_names is empty" in accept.output
        refusal = await build.run(*nowhere, code=3)
        assert "ends before PostgreSQL was upgraded from 15 to 18" in refusal["error"]

        obstacle = new.server.data_dir / "unreadable"  # fails every base backup
        obstacle.touch(mode=0)
        protect = await here.protect()
        await build.status_becomes("unprotected", "its snapshot is not complete")
        assert "./unreadable" in await shown_by(here, await remedy_of(here, "snapshot-pending"), "snapshot")
        assert "cannot be recovered yet" in (await build.run(*nowhere, code=1))["error"]
        assert "cannot be recovered yet" in (await build.run("upgrade", "finish", code=3))["error"]
        protect.kill()
        obstacle.unlink()
        protect = await here.protect()
        await build.run("upgrade", "accept")
        assert "saves do not wait" in (await build.run("upgrade", "finish", code=3))["error"]
        await here.sync()
        await build.run("upgrade", "finish")
        await _note(here, "first of 18")
        protect.kill()

        here.stores["S3"].start()
        await here.stores["S3"].ready()
        assert "ends before" in (await build.run(*nowhere, "--from", "S3", code=3))["error"]
        here.stores["S1"].kill()
        assert await _recovered(here) == (18, ["first", "last of 15", "first of 18"])
        assert await _recovered(here, "--to", before) == (15, ["first"])
        assert await _recovered(here, *_options_in(refusal)) == (15, ["first", "last of 15"])
        for commit in (RELEASED, BEFORE_REGISTRATION):
            assert "slot 0" in (await Build(here, earlier_build(commit, here.home)).run(*nowhere, code=1))["error"]

        here.configure(more=f'[recovery]\nbinaries = "{binaries(18).bin_dir}"')
        missing = await build.run(*nowhere, "--start", "--port", str(free_port()), "--to", before, code=2)
        assert "ran on PostgreSQL 15" in missing["error"]
        assert "apt install postgresql-15" in missing["hint"]


@pytest.mark.slow
async def test_going_back_before_and_after_the_acceptance() -> None:
    async with site(15) as here:
        build, old = Build(here), here.primary
        await here.protect()
        await here.done("snapshot")
        await build.run("upgrade", "begin", "--to", "18")
        assert "threefold upgrade finish" in await shown_by(here, await remedy_of(here, "upgrade"), "upgrade check")
        await _upgraded(here)
        result = await build.run("recover", "--into", here.home / "files", "--production")
        assert "the last state of PostgreSQL 15" in str(result["notes"])
        await here.primary.server.stop()
        await old.server.start()
        here.primary = old
        await build.run("upgrade", "finish")
        await _note(here, "stayed")
        assert (await build.run("list"))["earlier_parts"] == []

        await build.run("upgrade", "begin", "--to", "18")
        await _upgraded(here, "--link")
        await build.run("upgrade", "accept")
        upgraded = await _note(here, "in 18")
        await _note(here, "later in 18")
        here.destroy_primary()
        listed = await build.run("list")
        await here.recover("--to", listed["earlier_parts"][0]["end"], "--snapshot", listed["snapshots"][0]["id"])
        assert "--back" in (await build.run("upgrade", "accept", code=3))["hint"]
        await build.run("upgrade", "accept", "--back")
        await here.sync()
        await build.run("upgrade", "finish")
        await _note(here, "back")
        assert await _recovered(here) == (15, ["stayed", "back"])
        assert await _recovered(here, "--to", upgraded) == (18, ["stayed", "in 18"])


@pytest.mark.slow
async def test_an_interrupted_upgrade_is_refused_and_a_complete_one_saves_only_with_its_snapshot() -> None:
    async with site(15) as here:
        build, old = Build(here), here.primary
        protect = await here.protect()
        await _note(here, "in 15")
        await here.done("snapshot")
        await build.run("upgrade", "begin", "--to", "18")
        ((table,),) = await old.sql("SELECT pg_relation_filepath('notes')")
        await old.server.stop()

        (old.server.data_dir / table).rename(hidden := old.server.data_dir / "hidden")
        partial = await empty_cluster(here)
        with pytest.raises(AssertionError, match="error while copying relation"):
            await pg_upgrade(old, partial)
        await partial.server.start()
        assert "interrupted" in (await build.run("upgrade", "accept", code=3))["error"]
        await partial.server.stop()
        hidden.rename(old.server.data_dir / table)

        await _upgraded(here)
        (obstacle := here.primary.server.data_dir / "unreadable").touch(mode=0)  # fails every base backup
        commit = await here.primary.begin_unconfirmed("INSERT INTO notes (note) VALUES ('during accept')")
        await build.run("upgrade", "accept", "--no-wait")
        await protect.wait_for_output("the snapshot failed", 120)
        assert not commit.done()
        obstacle.unlink()
        await commit
        protect.kill()
        assert await _recovered(here) == (18, ["in 15", "during accept"])


@pytest.mark.slow
async def test_an_upgraded_copy_that_lacks_one_commit_is_refused() -> None:
    async with site(15) as here:
        build, real, home = Build(here), here.primary, folder("tf-rehearsal-")
        await here.protect()
        await here.done("snapshot")
        await _note(here, "copied")
        await build.run("upgrade", "begin", "--to", "18")
        await real.server.stop()
        copy = Cluster(Server(binaries(15), home / "data", real.server.port), home)
        here.servers.append(copy.server)
        subprocess.run(["cp", "-a", real.server.data_dir, copy.server.data_dir], check=True)
        await real.server.start()
        await _note(here, "after the copy")
        await real.server.stop()

        rehearsal = await empty_cluster(here)
        await pg_upgrade(copy, rehearsal, "--link")
        await rehearsal.server.start()
        assert "an older copy" in (await build.run("upgrade", "accept", "--no-wait", code=3))["error"]


@pytest.mark.slow
@pytest.mark.postgres15
async def test_another_minor_release_continues_the_log() -> None:
    other = find_binaries(15, Path("/usr/lib/postgresql/15/bin"))
    async with two_sites(15, policy="automatic") as sites:
        here, build = sites.here, Build(sites.here)
        old = here.primary.server
        assert other.version != old.binaries.version
        await sites.agent()
        async with commit_clients(here, 2) as clients:
            await clients.progress(5)
            await build.run("upgrade", "begin")
            await old.stop()
            await _until_paused(sites)
            here.primary.server = Server(other, old.data_dir, old.port, settings=old.settings)
            here.servers.append(here.primary.server)
            await here.primary.server.start()
            assert (await build.run("upgrade", "finish"))["version"] == other.version
            await clients.progress(5)
            assert (await build.run("list"))["earlier_parts"] == []
            assert await sites.switches() == ()
            (sites.folders[AWAY] / OPEN_ANYWAY).touch()  # the standby's earlier release is also built without lz4
            here.primary.server.kill()
            await sites.step("serving")
            sites.move_to(AWAY)
            await clients.progress(5)
        await clients.check_commits()


async def _until_paused(sites: TwoSites) -> None:
    async def paused() -> bool:
        status = await sites.status()
        return status is not None and "fail-over is paused" in status.advice

    await until(paused, "a paused agent", 60, sites.output)


@pytest.mark.slow
async def test_the_agent_waits_during_the_upgrade_and_then_fails_over_to_the_new_version() -> None:
    async with two_sites(15, policy="automatic") as sites:
        here, build = sites.here, Build(sites.here)
        await sites.agent()
        async with commit_clients(here, 2) as clients:
            await clients.progress(5)
            await build.run("upgrade", "begin", "--to", "18")
            await here.primary.server.stop()
            await _until_paused(sites)
            assert "cannot switch" in (await build.run("failover", "--yes", code=3))["error"]
            await _upgraded(here)
            await build.run("upgrade", "accept")
            assert "data_dir" in (await build.run("upgrade", "finish", code=3))["error"]
            sites.folders[HOME] = here.primary.server.data_dir
            sites.configure()
            await build.run("upgrade", "finish")
            await sites.ready()
            assert await sites.switches() == ()
            await clients.progress(5)
            here.primary.server.kill()
            await sites.step("serving")
            sites.move_to(AWAY)
            await clients.progress(5)
        assert major_of(sites.folders[AWAY]) == 18
        await clients.check_commits()


@pytest.mark.slow
async def test_an_agent_that_missed_the_upgrade_does_not_promote_its_old_standby() -> None:
    async with two_sites(15) as sites:
        here, build = sites.here, Build(sites.here)
        (await sites.agent()).kill()
        await build.run("upgrade", "begin", "--to", "18")
        await _upgraded(here)
        await build.run("upgrade", "accept")
        await _note(here, "in 18")
        here.destroy_primary()
        await build.run("upgrade", "finish", "--force")
        await build.run("failover", "--yes", "--here")
        assert await sites.cluster(AWAY).sql("SELECT note FROM notes") == [("in 18",)]


@pytest.mark.slow
async def test_upgrade_at_the_second_site_and_failback_over_the_old_cluster() -> None:
    async with two_sites(15) as sites:
        here, build = sites.here, Build(sites.here)
        agent = await sites.agent()
        await here.primary.server.stop()
        await build.run("failover", "--yes")
        sites.move_to(AWAY)
        await build.run("upgrade", "begin", "--to", "18")
        await here.primary.server.stop()
        await agent.wait_for_output("its PostgreSQL is not running")  # otherwise it would start it
        new = await empty_cluster(here)
        await pg_upgrade(here.primary, new, "--link")
        shutil.rmtree(sites.folders[AWAY])
        new.server.data_dir.rename(sites.folders[AWAY])
        here.primary = Cluster(Server(binaries(18), sites.folders[AWAY], sites.ports[AWAY]), sites.places)
        await here.primary.server.start()
        await build.run("upgrade", "accept")
        await build.run("upgrade", "finish")
        await sites.agent(HOME, "--rebuild")
        async with commit_clients(here, 2) as clients:
            await clients.progress(5)
            await build.run("failback")
            sites.move_to(HOME)
            await clients.progress(5)
        await clients.check_commits()
        await sites.ready(AWAY)


async def _replace_third_store(here: Site, more: str) -> Process:
    """Starts a DRaaS server that replaces S3 by S4."""
    port = here.ports["S4"] = (await here.add_store("S4")).port
    url = f'url = "s3://crm-dr/threefold"\nendpoint = "http://127.0.0.1:{port}"\nreplaces = "S3"'
    here.configure(stores={"S4": url}, more=more)
    protect = await here.protect()
    await Build(here).run("store", "replace", "S3")
    del here.ports["S3"]
    here.configure(more=more)
    return protect


@pytest.mark.slow
async def test_keys_stores_locks_and_exports_cover_both_versions() -> None:
    async with site(15) as here:
        build, locks, passphrase = Build(here), '[locks]\nperiod = "1d"', here.home / "passphrase"
        for path in (passphrase, here.home / "wrapped.key"):
            path.touch(mode=0o600)
        passphrase.write_text(PASSPHRASE)
        (here.home / "wrapped.key").write_bytes(wrap(Keyring(MASTER), Passphrase(PASSPHRASE), salt=bytes(16)))
        here.configure(more=locks)
        protect = await here.protect()
        await here.done("snapshot")
        before = await _note(here, "first")
        await _note(here, "second")
        await build.run("upgrade", "begin", "--to", "18")
        await _upgraded(here)
        await build.run("upgrade", "accept")
        await build.run("upgrade", "finish")

        protect.kill()
        protect = await _replace_third_store(here, locks)
        await build.run("keys", "rotate", "--key", "--passphrase-file", passphrase)
        await build.run("keys", "rotate", "--activate")
        protect.kill()
        await here.protect()
        await _note(here, "third")
        for command in (("store", "lock"), ("store", "scrub"), ("verify", "--deep"), ("prune",)):
            await build.run(*command)
        exported = here.home / "export"
        assert (await build.run("eject", "--store", "S4", "--to", exported))["skipped"] == {}
        assert [major_of(each.parent) for each in exported.glob("base/*/PG_VERSION")] == [18]
        assert [major_of(each.parent) for each in exported.glob("earlier/0/base/*/PG_VERSION")] == [15]

        (here.home / "master.key").unlink()
        here.stores["S1"].stop()
        assert await _recovered(here, "--passphrase-file", passphrase) == (18, ["first", "second", "third"])
        assert await _recovered(here, "--passphrase-file", passphrase, "--to", before) == (15, ["first"])


@pytest.mark.slow
async def test_records_prune_and_a_damaged_log_after_the_upgrade() -> None:
    async with site(15) as here:
        build = Build(here)
        here.configure(more='[retention]\npitr = "1s"\ndaily = 0\nweekly = 0\nmonthly = 0\ngrace = "0s"')
        protect = await here.protect()
        await here.done("snapshot")
        watch = build.start("records", "watch")
        await _note(here, "first")
        await here.primary.sql("CREATE TABLE many AS SELECT generate_series(1, 20000) AS id")
        ((early,),) = await here.primary.sql("UPDATE notes SET note = 'kept' RETURNING pg_current_xact_id()::text")
        await build.run("upgrade", "begin", "--to", "18")
        await _upgraded(here)
        await build.run("upgrade", "accept")

        ((wrong,),) = await here.primary.sql("DELETE FROM notes RETURNING pg_current_xact_id()::text")
        await build.run("records", "undo", wrong, "--apply")
        assert "reach back" in (await build.run("records", "undo", early, code=3))["error"]
        deleted = await here.primary.sql("DELETE FROM many RETURNING pg_current_xact_id()::text")
        await watch.wait_for_output(f"undo {deleted[0][0]}", 60)

        await here.done("snapshot")
        kept = {key for key in await here.objects("S1") if not key.startswith("log/")}
        for commit in (RELEASED, BEFORE_REGISTRATION):
            earlier = Build(here, earlier_build(commit, here.home))
            for command in (("prune",), ("prune",), ("store", "scrub")):
                await earlier.run(*command, code=None)
            await earlier.run("protect", "--take-over", code=3)
        assert kept <= (await here.objects("S1")).keys()
        await build.run("prune")
        await build.run("prune")
        snapshots = (await build.run("list"))["snapshots"]
        assert [each["postgresql"] for each in snapshots] == [18, 18]
        assert await _recovered(here) == (18, ["kept"])

        protect.kill()
        async with here.parts() as parts:  # only the objects that can have retention locks are left
            for store in parts.stores.values():
                await store.delete(["format", *await list_keys(store, "log"), *await list_keys(store, "epochs")])
        assert await _recovered(here, "--to", snapshots[0]["stop"]) == (18, ["kept"])


@pytest.mark.slow
async def test_a_fence_takes_no_wal_from_the_standby_of_another_system() -> None:
    """After going back, the standby of the upgraded cluster is ahead of the log, on a timeline of the same number."""
    async with two_sites(15) as sites, sites.here.parts() as parts:
        manager = standby_manager_of(parts, site_of(parts.settings, AWAY), NoProgress(), discard_event)
        await manager.ready()
        standby = manager._standby.runner
        end, system = Lsn((await standby.position()).replayed - 8), system_identifier_of(standby.data_dir)
        assert await manager.surplus(end, 1, system)
        assert await manager.surplus(end, 1, system + 1) == b""
        await standby.stop()
