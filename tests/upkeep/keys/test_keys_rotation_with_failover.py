"""Key rotation together with fail-over, failback and replaced stores, with real processes.

Each host has its own key file, as docs/howto/keep-the-key.md describes.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.postgres.cluster import folder
from tests.support.sites.protect_process import HANG_S, MASTER, PASSPHRASE, Failed, Process, Site, commit_clients, site
from tests.support.sites.two_sites import AWAY, HOME, TwoSites, two_sites
from threefold.kernel.crypto import keyfile
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Passphrase, wrap

pytestmark = pytest.mark.slow


def store_wrapped_key(env: Site) -> None:
    """Write the master key, encrypted with the passphrase, for the stores."""
    path = env.home / "wrapped.key"
    path.touch(mode=0o600)
    path.write_bytes(wrap(Keyring(MASTER), Passphrase(PASSPHRASE), salt=b"0123456789abcdef"))


async def command(env: Site, *arguments: str | Path, within: float = HANG_S, **variables: str) -> dict[str, Any]:
    """Run a command with subcommands (`keys ...`, `store ...`). Return its result."""
    process = Process(
        ["-m", "threefold", *arguments, "--config", env.config, "--json"],
        env.home / f"command-{len(env.processes)}.log",
        {**env.environment(), **variables},
    )
    env.processes.append(process)
    if await process.ended(within) != 0:
        raise Failed(f"{arguments}: {process.output}")
    lines = [json.loads(line) for line in process.output.splitlines() if line.startswith("{")]
    return next(line for line in reversed(lines) if line.get("type") == "result")


async def create_shares(env: Site, name: str) -> list[Path]:
    await command(env, "keys", "split", "--to", env.home / name)
    return sorted((env.home / name).iterdir())


def two_shares(files: list[Path]) -> list[str | Path]:
    """Options for two of the three shares."""
    return ["--share-file", files[0], "--share-file", files[2]]


async def stop(process: Process) -> None:
    process.signal(15)
    await process.ended()


async def rotate(env: Site, files: list[Path], protecting: Process, *, others: list[Path] | None = None) -> Process:
    """Copy the new key to the other hosts, activate it, and restart the DRaaS server, which begins a new epoch."""
    before = keyfile.decode((env.home / "master.key").read_bytes()).key_id
    await command(env, "keys", "rotate", "--key", *two_shares(files), THREEFOLD_PASSPHRASE=PASSPHRASE)
    for other in others or []:
        other.write_bytes((env.home / "master.key").read_bytes())
    await command(env, "keys", "rotate", "--activate")
    await stop(protecting)
    protecting = await env.protect()
    keyring = keyfile.decode((env.home / "master.key").read_bytes())
    assert keyring.key_id != before
    return protecting


async def recover(env: Site, *key_options: str | Path, stores: tuple[str, str]) -> None:
    """Recover from two stores without a key file. The primary is lost."""
    for name, store in env.stores.items():
        if name not in stores and store.process is not None:
            store.kill()
    for name in ("master.key", "wrapped.key"):
        (env.home / name).rename(env.home / f"{name}.away")
    await env.recover(*key_options, into=folder("tf-keys-") / "data")
    for name in ("master.key", "wrapped.key"):
        (env.home / f"{name}.away").rename(env.home / name)


class RecoveryHost:
    """The host of the recovery site, with its own key file and settings."""

    def __init__(self, sites: TwoSites) -> None:
        self.sites = sites
        self.key = sites.here.home / "eu.key"
        self.key.touch(mode=0o600)
        self.key.write_bytes((sites.here.home / "master.key").read_bytes())
        self.config = sites.here.home / "eu.toml"
        self.config.write_text(sites.here.config.read_text().replace("file:master.key", "file:eu.key"))

    def run(self, *arguments: str | Path, log: str = "eu") -> Process:
        original, self.sites.here.config = self.sites.here.config, self.config
        try:
            return self.sites.here.run(*arguments, log=log)
        finally:
            self.sites.here.config = original

    async def agent(self) -> Process:
        process = self.run("standby", "--site", AWAY, log="agent-eu")
        await self.sites.ready(AWAY, process=process)
        return process


async def test_rotation_with_a_warm_standby_and_a_switch_in_each_direction() -> None:
    async with two_sites(protected=False) as sites:
        store_wrapped_key(sites.here)
        sites.configure()
        protecting = await sites.here.protect()
        await sites.here.done("snapshot")
        eu = RecoveryHost(sites)
        agent = await eu.agent()
        files = await create_shares(sites.here, "shares")
        async with commit_clients(sites.here) as clients:
            await clients.progress(30)
            await command(sites.here, "keys", "rotate", "--key", *two_shares(files), THREEFOLD_PASSPHRASE=PASSPHRASE)
            await clients.progress(20)
            eu.key.write_bytes((sites.here.home / "master.key").read_bytes())
            await stop(agent)
            agent = await eu.agent()
            await command(sites.here, "keys", "rotate", "--activate")
            await stop(protecting)
            protecting = await sites.here.protect()
            await clients.progress(30)
            await sites.ready(AWAY, process=agent)
            # The host of the recovery site has the new key, but not yet its activation. It takes over nevertheless.
            sites.here.primary.server.kill()
            await sites.here.done("failover", "--yes", "--until", "serving")
            await sites.writes()
            sites.move_to(AWAY)
            await clients.progress(30)
            switch = await sites.step("protected")
            assert switch.target == AWAY
            assert agent.code is None, agent.output
            # Planned failback: the old primary becomes a standby first.
            home = sites.here.run("standby", "--site", HOME, "--rebuild", log="agent-home")
            await sites.ready(HOME, process=home)
            await sites.here.done("failback", "--until", "serving")
            sites.move_to(HOME)
            await clients.progress(30)
            await sites.step("protected", number=2)
            # Another rotation while both agents run.
            protecting = await rotate(sites.here, files, protecting, others=[eu.key])
            await clients.progress(30)
            await stop(agent)
            await stop(home)
            acked = len(clients.acked)
            await sites.here.done("snapshot")
            verified = await sites.here.done("verify", "--deep")
            assert verified["problems"] == []
            await clients.progress(20)
            await clients.stop()
        assert acked
        for process in sites.here.processes:
            process.kill()
        sites.here.destroy_primary()
        sites.cluster(AWAY).server.kill()
        await recover(sites.here, *two_shares(files), stores=("S1", "S3"))
        await clients.check_commits()


async def test_host_without_the_new_key_stops_with_an_error_and_can_fail_over_once_it_has_it() -> None:
    async with two_sites(protected=False) as sites:
        store_wrapped_key(sites.here)
        sites.configure()
        protecting = await sites.here.protect()
        await sites.here.done("snapshot")
        eu = RecoveryHost(sites)
        agent = await eu.agent()
        files = await create_shares(sites.here, "shares")
        async with commit_clients(sites.here) as clients:
            await clients.progress(20)
            protecting = await rotate(sites.here, files, protecting)  # without a copy for the recovery site
            await clients.progress(20)
            assert await agent.ended() == 2, agent.output
            assert "continues with master key" in agent.output
            assert "damage" not in agent.output
            assert protecting.code is None
            stale = eu.run("standby", "--site", AWAY, log="stale")
            assert await stale.ended() == 2, stale.output
            assert "continues with master key" in stale.output
            await clients.progress(20)
            eu.key.write_bytes((sites.here.home / "master.key").read_bytes())
            agent = await eu.agent()
            sites.here.primary.server.kill()
            await sites.here.done("failover", "--yes", "--until", "serving")
            await sites.writes()
            sites.move_to(AWAY)
            await clients.progress(20)
            await clients.stop()
            await clients.check_commits()


async def test_store_replacement_and_key_rotation_in_turn() -> None:
    async with site() as env:
        store_wrapped_key(env)
        env.configure()
        protecting = await env.protect()
        files = await create_shares(env, "shares")
        async with commit_clients(env) as clients:
            await clients.progress(20)
            await env.done("snapshot")
            protecting = await rotate(env, files, protecting)
            await clients.progress(20)
            protecting = await _replace(env, protecting, "S3", "S4", keep=("S1", "S2"))
            await clients.progress(20)
            good = await command(env, "keys", "verify", *two_shares(files), THREEFOLD_PASSPHRASE=PASSPHRASE)
            assert {each["store"] for each in good["proofs"]} == {"S1", "S2", "S4"}
            assert {each["found"] for each in good["proofs"]} == {"opens"}, good["proofs"]
            protecting = await rotate(env, files, protecting)
            await clients.progress(20)
            await env.done("snapshot")
            protecting = await _replace(env, protecting, "S1", "S5", keep=("S2", "S4"))
            await clients.progress(20)
            files = await create_shares(env, "new-shares")
            await env.whole()
            verified = await env.done("verify", "--deep")
            assert verified["problems"] == []
            report = await command(env, "store", "scrub")
            assert report["findings"] == [], report["findings"]
            await clients.progress(20)
            await clients.stop()
        for process in env.processes:
            process.kill()
        env.destroy_primary()
        (env.home / "phrase").write_text(f"{PASSPHRASE}\n")
        (env.home / "phrase").chmod(0o600)
        await recover(env, "--passphrase-file", env.home / "phrase", stores=("S4", "S5"))
        await clients.check_commits()
        env.primary.server.kill()
        env.stores["S2"].start()
        await env.stores["S2"].ready()
        await recover(env, *two_shares(files), stores=("S2", "S5"))
        await clients.check_commits()


async def _replace(env: Site, protecting: Process, old: str, new: str, *, keep: tuple[str, str]) -> Process:
    await env.add_store(new)
    names = sorted((*keep, old))
    env.ports = {name: env.stores[name].port for name in (*names, new)}
    url = f'url = "s3://crm-dr/threefold"\nendpoint = "http://127.0.0.1:{env.ports[new]}"'
    _configure(env, {new: f'{url}\nreplaces = "{old}"'})
    protecting = await _restart(env, protecting)
    try:
        replaced = await command(env, "store", "replace", old)
    except Failed as failed:
        raise Failed(f"{failed}\n{protecting.code}: {protecting.output[-3000:]}") from failed
    assert replaced["stores"] == sorted((*keep, new))
    env.ports = {name: env.stores[name].port for name in (*keep, new)}
    _configure(env)
    protecting = await _restart(env, protecting)
    env.stores[old].kill()
    return protecting


def _configure(env: Site, stores: dict[str, str] | None = None) -> None:
    """Write new settings and keep the key file."""
    key_file = (env.home / "master.key").read_bytes()
    env.configure(stores=stores)
    (env.home / "master.key").write_bytes(key_file)


async def _restart(env: Site, protecting: Process) -> Process:
    await stop(protecting)
    return await env.protect()
