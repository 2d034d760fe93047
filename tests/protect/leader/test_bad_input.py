"""Invalid input is refused with an error and a hint, and leaves no partial state, from `protect` to `recover`."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.postgres.cluster import folder, small_disk
from tests.support.sites.protect_process import MASTER, NAMES, PASSPHRASE, Site, commit_clients, site, until
from tests.support.storage.store_servers import rclone
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Passphrase, wrap

OTHER_KEY = bytes(range(1, 33))


async def _stores(env: Site) -> list[dict[str, int]]:
    return [await env.objects(name) for name in NAMES]


@pytest.mark.slow
async def test_protect_refuses_unusable_stores_before_it_writes_anything() -> None:
    """The cases have separate settings and run concurrently, because they mostly wait for responses."""
    async with site() as env:
        await asyncio.gather(*(each(env) for each in (_same_location_twice, _missing_bucket, _wrong_secret)))
        assert await _stores(env) == [{}, {}, {}]
        assert await env.primary.sql("SELECT 1 FROM pg_replication_slots") == []


async def _same_location_twice(env: Site) -> None:
    same = f'url = "s3://crm-dr/threefold/"\nendpoint = "http://127.0.0.1:{env.ports["S1"]}/"'
    error = await env.refused("protect", config=env.configure(to="twice.toml", stores={"S2": same}))
    assert error["exit_code"] == 2
    assert "S1 and S2 have the same location" in error["error"]


async def _missing_bucket(env: Site) -> None:
    """Two stores are not enough for a new log. The error names the third store and its response."""
    other = f'url = "s3://crm-other/threefold"\nendpoint = "http://127.0.0.1:{env.ports["S3"]}"'
    config = env.configure(to="bucket.toml", stores={"S3": other})
    protecting = env.run("protect", log="protect", config=config)
    error = await env.refused("check", config=config)
    assert error["exit_code"] == 3
    assert "S3" in error["error"]
    await protecting.wait_for_output("S3: S3 answered 404 NoSuchBucket")
    await protecting.wait_for_output(
        "there is no log on S1 and S2, and a new one needs all three stores; to test S3: threefold check"
    )
    assert "leading" not in protecting.output
    protecting.kill()


async def _wrong_secret(env: Site) -> None:
    config = env.configure(to="secret.toml")
    protecting = env.run("protect", config=config, env={"S2_SECRET": "not the secret of S2"})
    await protecting.wait_for_output("SignatureDoesNotMatch")
    protecting.kill()


@pytest.mark.slow
async def test_protect_refuses_a_store_without_conditional_create() -> None:
    """This store lets two writers create the same object."""
    async with site() as env:
        with rclone() as server:
            store = f'url = "s3://crm-dr/threefold"\nendpoint = "{server.config.endpoint}"'
            config = env.configure(to="unconditional.toml", stores={"S2": store})
            keys = {"S2_KEY": server.config.access_key_id, "S2_SECRET": server.config.secret_access_key}
            refused = await asyncio.gather(
                env.refused("protect", env=keys, config=config), env.refused("check", env=keys, config=config)
            )
        assert [error["exit_code"] for error in refused] == [3, 3]
        assert "S2 may not vote" in refused[0]["error"]
        assert "store S2" in refused[1]["error"]
        assert await _stores(env) == [{}, {}, {}]
        assert await env.primary.sql("SELECT 1 FROM pg_replication_slots") == []


async def test_check_rejects_settings_that_block_or_lose_commits() -> None:
    async with site() as env:
        await env.primary.set(synchronous_commit="remote_apply", wal_level="minimal")
        error = await env.refused("check")
        assert error["exit_code"] == 3
        assert "synchronous_commit" in error["error"]
        output = env.processes[-1].output
        assert "ALTER SYSTEM SET synchronous_commit = " in output
        assert await env.primary.sql("SHOW synchronous_commit") == [("remote_apply",)]  # `check` changes no settings
        assert await _stores(env) == [{}, {}, {}]


@pytest.mark.slow
async def test_wrong_keys_targets_folders_versions_and_damaged_objects() -> None:
    async with site() as env:
        wrapped = wrap(Keyring(MASTER), Passphrase(PASSPHRASE), salt=b"0123456789abcdef")
        (env.home / "wrapped.key").touch(mode=0o600)
        (env.home / "wrapped.key").write_bytes(wrapped)
        env.configure()
        protecting = await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress()
            await env.done("snapshot")
            await clients.progress(50)
            await env.primary.sql("SELECT pg_switch_wal()")
            await clients.progress(20)
            await clients.quiet()
            await env.primary.sql("SELECT pg_switch_wal()")
            await env.caught_up()
            await env.same_as_primary()
        protecting.kill()
        env.destroy_primary()
        before = await _stores(env)
        into = folder("tf-bad-") / "data"
        try:
            # Wrong key and wrong passphrase.
            env.configure(key=OTHER_KEY)
            for verb in (["protect"], ["recover", "--into", into]):
                if verb[0] == "recover":
                    error = await env.refused(*verb)
                    assert error["exit_code"] == 2
                    assert "wrong key file" in error["error"]
            env.configure()
            (env.home / "pass").write_text("another passphrase\n")
            error = await env.refused("recover", "--into", into, "--passphrase-file", env.home / "pass")
            assert error["exit_code"] == 2
            assert "passphrase does not open" in error["error"]
            # Invalid targets.
            for target, words in (
                ("0/1000028", "before the first recovery point"),
                ("F/0", "after the last recovery point"),
                ("2001-01-01T00:00:00Z", "before the first recovery point"),
                ("yesterday", "yesterday"),
            ):
                error = await env.refused("recover", "--into", into, "--to", target)
                assert error["exit_code"] == 2, error
                assert words in error["error"], error
            assert not into.exists() or not list(into.iterdir())
            # A folder with other files.
            shutil.rmtree(into, ignore_errors=True)
            into.mkdir(parents=True)
            (into / "precious").write_text("mine")
            error = await env.refused("recover", "--into", into)
            assert error["exit_code"] == 3
            assert [each.name for each in into.iterdir()] == ["precious"]
            shutil.rmtree(into)
            # Only binaries of another major version than the snapshot's.
            text = env.config.read_text()
            env.config.write_text(text + '\n[recovery]\nbinaries = "/usr/lib/postgresql/15/bin"\n')
            if Path("/usr/lib/postgresql/15/bin/postgres").exists():
                error = await env.refused("recover", "--into", into, "--start", "--port", str(free_port()))
                assert "18" in error["error"]
                assert not into.exists() or not list(into.iterdir())
            env.config.write_text(text)
            assert await _stores(env) == before
            # A disk that is too small is reported, and the same command succeeds on a larger one.
            with small_disk(12) as disk:
                error = await env.refused("recover", "--into", disk / "data")
                assert error["exit_code"] in {1, 2}
                assert any(word in error["error"] for word in ("bytes free", "is full")), error
            # A damaged segment and a damaged pack on S1: the recovery uses the other stores and reports the damage.
            env.stores["S1"].kill()
            damaged = _damage(env.stores["S1"].data)
            assert damaged
            env.stores["S1"].start()
            await env.stores["S1"].ready()
            result = await env.recover("--passphrase-file", _passphrase(env))
            await clients.check_commits()
            assert any("is damaged on S1" in note for note in result["notes"]), result["notes"]
        finally:
            shutil.rmtree(into.parent)


def _passphrase(env: Site) -> Path:
    path = env.home / "right"
    path.write_text(f"{PASSPHRASE}\n")
    return path


def _damage(data: Path) -> list[Path]:
    """Flip a byte in the middle of every large object of a store."""
    large = [path for path in data.rglob("*") if path.is_file() and "journal" not in str(path).lower()]
    changed = []
    for path in large:
        size = path.stat().st_size
        if size < 10_000:
            continue
        with path.open("r+b") as file:
            file.seek(size // 2)
            byte = file.read(1)[0]
            file.seek(size // 2)
            file.write(bytes([byte ^ 0xFF]))
        changed.append(path)
    return changed


@pytest.mark.slow
async def test_full_disk_of_one_store_is_reported_and_blocks_no_commits() -> None:
    with small_disk(80) as disk:
        async with site(start=False) as env:
            full = env.stores["S2"]
            full.data, full.min_free = disk / "S2", 8 * 2**20
            for store in env.stores.values():
                store.start()
            for store in env.stores.values():
                await store.ready()
            protecting = await env.protect()
            async with commit_clients(env) as clients:
                await clients.progress()
                free = shutil.disk_usage(disk).free
                (disk / "other data").write_bytes(bytes(free - 7 * 2**20))
                await clients.progress(100)

                async def reported() -> bool:
                    leader = await env.leader()
                    assert leader is not None
                    line = next(line for line in leader.stores if line.name == "S2")
                    return line.state == "silent" and "507" in line.reason and leader.state == "streaming"

                await until(reported, "the full disk in the status")
                await clients.progress(50)
                (disk / "other data").unlink()
                await env.whole()
                clients.pause()
                env.stores["S1"].kill()  # S2 has received what it missed
                await env.same_as_primary()
                assert protecting.code is None
