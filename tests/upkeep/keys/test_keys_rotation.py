"""Rotation of the master key with real stores and PostgreSQL, and recovery by passphrase or two of three shares."""

from __future__ import annotations

import asyncio
import json
import re
import resource
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.support.postgres.cluster import folder
from tests.support.sites.protect_process import MASTER, PASSPHRASE, Failed, Process, Site, commit_clients, site
from tests.support.waiting import next_poll
from threefold.kernel.crypto import keyfile
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Passphrase, unwrap, wrap


@asynccontextmanager
async def site_with_wrapped_key() -> AsyncIterator[Site]:
    """A site that stores the master key, encrypted with the passphrase, on its stores."""
    async with site() as env:
        (env.home / "wrapped.key").touch(mode=0o600)
        wrapped = wrap(Keyring(MASTER), Passphrase(PASSPHRASE), salt=b"0123456789abcdef")
        (env.home / "wrapped.key").write_bytes(wrapped)
        env.configure()
        yield env


async def run_keys(env: Site, *arguments: str | Path, code: int = 0, **variables: str) -> dict[str, Any]:
    """Run `threefold keys ...`. Return its result or error, and its whole output as "said"."""
    process = Process(
        ["-m", "threefold", "keys", *arguments, "--config", env.config, "--json"],
        env.home / f"keys-{len(env.processes)}.log",
        {**env.environment(), **variables},
    )
    env.processes.append(process)
    if await process.ended() != code:
        raise Failed(f"keys {arguments}: {process.output}")
    lines = [json.loads(line) for line in process.output.splitlines() if line.startswith("{")]
    return {**next(line for line in reversed(lines) if line["type"] in {"result", "error"}), "said": process.output}


def keyring_of(env: Site) -> Keyring:
    return keyfile.decode((env.home / "master.key").read_bytes())


async def wrapped_keys_on(env: Site) -> list[list[str]]:
    return [[key for key in await env.objects(name) if key.startswith("keys/")] for name in env.stores]


async def stop(protecting: Process) -> None:
    protecting.signal(15)
    await protecting.ended()


@pytest.mark.slow
async def test_rotated_key_and_recovery_from_stores_with_shares_or_passphrase() -> None:
    async with site_with_wrapped_key() as env:
        old_file = (env.home / "master.key").read_bytes()
        protecting = await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress(50)
            await env.done("snapshot")
            await env.primary.sql("CREATE TABLE before_it AS SELECT 1")
            ((between,),) = await env.primary.sql("SELECT pg_switch_wal()::text")
            shares = env.home / "shares"
            await run_keys(env, "split", "--to", shares)
            files = sorted(shares.iterdir())
            paper = ["--share-file", files[0], "--share-file", files[2]]
            wrong = env.home / "wrong"
            wrong.write_text("not the passphrase, yet long enough\n")
            refused = await run_keys(env, "rotate", "--key", "--passphrase-file", wrong, *paper, code=2)
            assert "does not open" in refused["error"]
            assert keyring_of(env).ids == Keyring(MASTER).ids

            done = await run_keys(env, "rotate", "--key", *paper, THREEFOLD_PASSPHRASE=PASSPHRASE)
            assert done["prepared"] == keyring_of(env).newest != done["in_force"] == Keyring(MASTER).key_id
            assert [len(each) for each in await wrapped_keys_on(env)] == [2, 2, 2]
            assert all(done["prepared"] in key for each in await wrapped_keys_on(env) for key in each)

            # A prepared key is not yet active: hosts with the old key file can read what a restarted leader writes.
            protecting.kill()
            protecting = await env.protect("--take-over")
            await clients.progress(20)
            new_file = (env.home / "master.key").read_bytes()
            (env.home / "master.key").write_bytes(old_file)
            await env.done("list")
            (env.home / "master.key").write_bytes(new_file)

            await run_keys(env, "rotate", "--activate")
            await stop(protecting)
            protecting = await env.protect()
            await clients.progress(50)
            snapshot = await env.done("snapshot")
            assert snapshot["chunks_reused"] > 100, "a new key must not upload unchanged data again"
            assert snapshot["type"] == "result"
            await clients.progress(50)
            good = await run_keys(env, "verify", *paper)
            assert {each["found"] for each in good["proofs"]} == {"opens"}, good["proofs"]

            # A host with only the old key file gets a clear error, reports no damage and fences no leader.
            (env.home / "master.key").write_bytes(old_file)
            for verb in (["list"], ["status"], ["verify"], ["snapshot"], ["recover", "--into", env.home / "x"]):
                error = await env.refused(*verb)
                assert "continues with master key" in error["error"], error
                assert "keys export" in error["hint"]
                assert error["exit_code"] == 2
            for verb in (["protect", "--wait"], ["protect", "--take-over"], ["sentinel", "--name", "s"]):
                stale = env.run(*verb)
                assert await stale.ended() == 2, stale.output
                assert "continues with master key" in stale.output
                assert "damage" not in stale.output
            (env.home / "master.key").unlink()
            await run_keys(env, "export", "--to", env.home / "master.key", *paper)
            assert keyring_of(env).ids == Keyring(*keyfile.decode(new_file).masters()).ids
            assert (env.home / "master.key").stat().st_mode & 0o777 == 0o600
            await clients.progress(20)
            await clients.quiet()
            await env.caught_up()
            await env.same_as_primary()
        protecting.kill()
        env.destroy_primary()
        (env.home / "master.key").unlink()
        (env.home / "wrapped.key").unlink()
        (env.home / "right").write_text(f"{PASSPHRASE}\n")

        into = folder("tf-before-") / "data"
        await env.recover(*paper, "--to", between, into=into)
        assert await env.primary.sql("SELECT count(*) FROM before_it") == [(1,)]
        env.primary.server.kill()
        await env.recover("--passphrase-file", env.home / "right", "--to", "latest")
        await clients.check_commits()
        env.primary.server.kill()
        env.stores["S3"].kill()
        await env.recover(*paper, "--from", "S1")
        assert await env.primary.sql("SELECT count(*) FROM before_it") == [(1,)]


@pytest.mark.slow
async def test_new_passphrase_and_new_shares() -> None:
    async with site_with_wrapped_key() as env:
        await stop(await env.protect())
        first = await run_keys(env, "split")
        old = [json.loads(line)["words"] for line in first["said"].splitlines() if '"share"' in line]
        assert len(old) == 3
        await run_keys(env, "split", "--to", env.home / "new")
        paper = sorted((env.home / "new").iterdir())
        for number, words in enumerate(old):
            (env.home / f"old-{number}").write_text(words)
        (env.home / "phrase").write_text("a quite new passphrase\n")
        change = ["rotate", "--passphrase", "--new-passphrase-file", env.home / "phrase"]
        await run_keys(env, *change, "--share-file", paper[0], "--share-file", paper[1])
        assert [len(each) for each in await wrapped_keys_on(env)] == [2, 2, 2]
        opened = unwrap((env.home / "wrapped.key").read_bytes().strip(), Passphrase("a quite new passphrase"))
        assert opened.founding == Keyring(MASTER).key_id != opened.key_id == keyring_of(env).key_id

        for options, opens in (
            (["--passphrase-file", env.home / "phrase"], True),
            (["--share-file", paper[1], "--share-file", paper[2]], True),
            (["--share-file", env.home / "old-0", "--share-file", env.home / "old-1"], False),
            (["--share-file", env.home / "old-0", "--share-file", paper[1]], False),
            (["--share-file", paper[1]], False),
        ):
            answer = await run_keys(env, "verify", *options, code=0 if opens else 2)
            assert opens or "share" in answer["error"], answer
        refused = await run_keys(env, "export", "--to", env.home / "k", code=2, **_without_key_file(env, PASSPHRASE))
        assert "does not open the master key" in refused["error"]
        await run_keys(env, "export", "--to", env.home / "k", **_without_key_file(env, "a quite new passphrase"))
        assert keyfile.decode((env.home / "k").read_bytes()).ids == opened.ids
        again = await run_keys(
            env, "export", "--to", env.home / "k", code=3, **_without_key_file(env, "a quite new passphrase")
        )
        assert "already exists" in again["error"]


@pytest.mark.slow
async def test_a_new_passphrase_never_ends_with_a_key_that_an_earlier_one_opens() -> None:
    """The prepared key is that of `--key`, or of a run that was killed. Shares that are not given are replaced."""
    async with site_with_wrapped_key() as env:
        protecting = await env.protect()
        await run_keys(env, "rotate", "--key", "--new-shares", THREEFOLD_PASSPHRASE=PASSPHRASE)
        known = keyring_of(env).ids
        killed = env.run("keys", "rotate", "--passphrase", "--json")
        await killed.wait_for_output("is in every store")
        killed.kill()
        done = await run_keys(env, "rotate", "--passphrase", "--to", env.home)
        assert done["keys"][:2] == list(known)
        assert done["in_force"] == done["keys"][-1] not in known
        assert [len(each) for each in await wrapped_keys_on(env)] == [2, 2, 2]
        first, second, _ = env.home.glob("*.share")
        await run_keys(env, "verify", "--share-file", first, "--share-file", second)
        await env.primary.sql("CREATE TABLE later AS SELECT 1")
        assert protecting.code is None, protecting.output


def _without_key_file(env: Site, phrase: str) -> dict[str, str]:
    (env.home / "master.key").unlink(missing_ok=True)
    return {"THREEFOLD_PASSPHRASE": phrase}


@pytest.mark.slow
async def test_rotation_fails_while_a_store_is_down_and_can_be_continued() -> None:
    async with site_with_wrapped_key() as env:
        await stop(await env.protect())
        env.stores["S2"].kill()
        refused = await run_keys(env, "rotate", "--key", code=1, THREEFOLD_PASSPHRASE=PASSPHRASE)
        assert "S2" in refused["error"]
        assert not keyring_of(env).prepared
        env.stores["S2"].start()
        await env.stores["S2"].ready()
        # A crash between the key file and the stores: the old key stays active, and the same command continues.
        prepared = Keyring(MASTER).followed_by(bytes(range(100, 132)))
        (env.home / "master.key").write_text(keyfile.encode(prepared))
        protecting = await env.protect()
        refused = await run_keys(env, "rotate", "--activate", code=3)
        assert "if this host failed, the key could be lost" in refused["error"]
        await run_keys(env, "rotate", "--key", THREEFOLD_PASSPHRASE=PASSPHRASE)
        assert keyring_of(env).ids == prepared.ids
        await stop(protecting)
        # A key that is only in the key file encrypts nothing, because it could be lost with this host.
        unstored = Keyring(*prepared.masters(), bytes(range(50, 82)))
        (env.home / "master.key").write_text(keyfile.encode(unstored))
        error = await env.refused("protect")
        assert error["exit_code"] == 3
        assert "if this host failed, the key could be lost" in error["error"]


@pytest.mark.slow
async def test_secrets_are_not_in_logs_errors_process_arguments_or_core_dumps() -> None:
    with core_dumps_enabled():
        await _check_secrets()


@contextmanager
def core_dumps_enabled() -> Iterator[None]:
    """Child processes would write core dumps, unless they disable them."""
    soft, hard = resource.getrlimit(resource.RLIMIT_CORE)
    assert hard != 0, "core dumps are disabled, so this test would prove nothing"
    resource.setrlimit(resource.RLIMIT_CORE, (hard, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_CORE, (soft, hard))


def test_process_with_a_key_is_not_dumpable() -> None:
    code = """
import ctypes, resource
from threefold.kernel.crypto.hardening import keep_out_of_dumps
look = lambda: (ctypes.CDLL(None).prctl(3, 0, 0, 0, 0), resource.getrlimit(resource.RLIMIT_CORE)[0])  # PR_GET_DUMPABLE
before = look()
keep_out_of_dumps()
print(before, look())
"""
    with core_dumps_enabled():
        output = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    assert re.fullmatch(r"\(1, (-1|[1-9]\d*)\) \(0, 0\)\n", output), output


async def _check_secrets() -> None:
    async with site_with_wrapped_key() as env:
        with recorded_arguments() as seen:
            protecting = await env.protect()
            limits = Path(f"/proc/{protecting.pid}/limits").read_text()
            assert re.search(r"Max core file size +0 ", limits)
            shares = env.home / "shares"
            await run_keys(env, "split", "--to", shares)
            paper = sorted(shares.iterdir())
            words = [line for path in paper for line in path.read_text().splitlines() if line[0] != "#"]
            wrong_share = env.home / "bent"
            share = words[0].split()
            share[8] = next(word for word in share if word != share[8])  # change one word only: a word may occur twice
            wrong_share.write_text(" ".join(share))
            refused = await run_keys(env, "verify", "--share-file", wrong_share, "--share-file", paper[1], code=2)
            assert "the checksum of share 1 is wrong: word 9 is wrong" in refused["error"]
            two_shares = ["--share-file", paper[0], "--share-file", paper[1]]
            await run_keys(env, "rotate", "--key", *two_shares, THREEFOLD_PASSPHRASE=PASSPHRASE)
            await run_keys(env, "rotate", "--activate")
            await stop(protecting)
            protecting = await env.protect()
            secrets = [PASSPHRASE, *words, *keyfile.encode(keyring_of(env)).split()]
            secrets += [master.hex() for master in keyring_of(env).masters()]
            (env.home / "master.key").unlink()
            await run_keys(env, "verify", *two_shares)
            await env.refused("list", env={"THREEFOLD_PASSPHRASE": "not this one"})
        output = "".join(path.read_text(errors="replace") for path in env.home.glob("*.log")) + "".join(seen)
        assert len(seen) > 3
        assert PASSPHRASE.encode() not in b"".join(Path(f"/proc/{protecting.pid}/cmdline").read_bytes().split(b"\0"))
        for secret in secrets:
            assert secret not in output
        for words_in_a_row in (" ".join(text.split()[i : i + 4]) for text in words for i in range(30)):
            assert words_in_a_row not in output  # parts of a share neither


@contextmanager
def recorded_arguments() -> Iterator[set[str]]:
    """The argument lists of all child processes that run in this context."""
    seen: set[str] = set()

    async def look() -> None:
        while True:
            for process in psutil.Process().children(recursive=True):
                try:
                    seen.add(" ".join(process.cmdline()))
                except psutil.Error:
                    continue
            await next_poll()

    watcher = asyncio.get_running_loop().create_task(look())
    try:
        yield seen
    finally:
        watcher.cancel()


@pytest.mark.parametrize("damaged", [b"{", b'"digest"'])
@pytest.mark.slow
async def test_damaged_wrapped_key_is_distinguished_from_a_wrong_passphrase(damaged: bytes) -> None:
    async with site_with_wrapped_key() as env:
        await stop(await env.protect())
        async with env.parts() as parts:
            (key,) = (await wrapped_keys_on(env))[0]
            body = await parts.stores["S1"].read(key)
            assert isinstance(body, bytes)
            await parts.stores["S1"].write(key, body.replace(damaged, b"~" * len(damaged), 1))
        proofs = (await run_keys(env, "verify", code=1, **_without_key_file(env, PASSPHRASE)))["error"]
        assert f"{key} on S1: damaged" in proofs
        assert "S2" not in proofs
        wrong = await run_keys(env, "verify", code=2, **_without_key_file(env, "another passphrase"))
        assert "damaged on S1" in wrong["error"] or "does not open" in wrong["error"]
