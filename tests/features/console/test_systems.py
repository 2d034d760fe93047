"""The console measures a system with few requests and only on demand, and follows its settings, keys and sites."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.support.console import console, console_of, request
from tests.support.fault_proxy import Fault, FaultProxy
from tests.support.processes import VERB, Process
from tests.support.sites.protect_process import MASTER, PASSPHRASE, Site, site
from tests.support.sites.two_sites import AWAY, two_sites
from tests.support.waiting import HANG_S, Polls, outlast, until
from threefold.features.console import shown_systems
from threefold.features.console.shown_systems import CURRENT_S, ShownSystem, Systems
from threefold.health.status import status_memory
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto import keyfile, wrapped_keys
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Opener, Passphrase, wrap
from threefold.protect.sites.agent_beacon import SiteAgentStatus, write_agent
from threefold.protect.snapshot.damaged_pages import ServerDamage, record_damage
from threefold.storage.quorum.upgrade_notice import UpgradeNotice, write_notice
from threefold.storage.stores.store import list_keys
from threefold.storage.vault.manifest import DamagedFile

pytestmark = pytest.mark.slow


@asynccontextmanager
async def _system(here: Site, config: Path | None = None, opener: Opener | None = None) -> AsyncIterator[ShownSystem]:
    os.environ.update(here.environment())
    all_systems = Systems(lambda: {"crm": config or here.config}, opener, SystemClock())
    try:
        yield all_systems.named("crm")
    finally:
        await all_systems.close()


async def _until_state(system: ShownSystem, state: str, *stores: str) -> ProtectionStatus:
    seen: list[ProtectionStatus] = []

    async def reached() -> bool:
        seen.extend(filter(None, [await system.measure()]))
        names = tuple(each.name for each in seen[-1].stores) if seen else None
        return names is not None and seen[-1].assessment.protection == state and stores in {(), names}

    await until(reached, state, HANG_S, lambda: str([each.assessment for each in seen[-1:]]))
    return seen[-1]


def _through(stack: ExitStack, here: Site) -> tuple[Path, dict[str, FaultProxy]]:
    """Settings whose requests go through proxies, which count them."""
    proxies = {name: stack.enter_context(FaultProxy(port)) for name, port in here.ports.items()}
    url = 'url = "s3://crm-dr/threefold"\nendpoint = "http://127.0.0.1:{}"'
    return here.configure(stores={name: url.format(each.port) for name, each in proxies.items()}, to="c.toml"), proxies


async def test_requests_are_few_and_a_silent_store_is_not_asked_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shown_systems, "_MIN_RARE_S", 10 * HANG_S)
    monkeypatch.setattr(status_memory, "_SILENT_FOR_S", 10 * HANG_S)
    async with site() as here:
        await here.protect()
        await here.done("snapshot")
        with ExitStack() as stack:
            config, proxies = _through(stack, here)

            async def measures_with(system: ShownSystem, count: int, *names: str) -> bool:
                await outlast(CURRENT_S)
                before = {name: each.requests for name, each in proxies.items()}
                await system.status()
                sent = {name: each.requests - before[name] for name, each in proxies.items()}
                return sum(sent.values()) == count and tuple(name for name in sent if sent[name]) == names

            async with _system(here, config) as system:
                status = await _until_state(system, "protected")
                assert status.leader.history.lags_s(status.at.timestamp()) != [None] * 90
                await until(lambda: measures_with(system, 9, "S1", "S2", "S3"), "measurement with nine requests")
                proxies["S3"].do(Fault.BLACK_HOLE)
                await until(lambda: measures_with(system, 8, "S1", "S2"), "measurement without the silent store")
                assert (await system.status()).assessment.protection != "protected"


async def test_no_kept_answer_hides_a_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shown_systems, "_MIN_RARE_S", 10 * HANG_S)
    monkeypatch.setattr(shown_systems, "CURRENT_S", 0.05)
    async with site(settings={"archive_mode": "on"}) as here, _system(here) as system, system.parts() as parts:
        await here.protect()
        await here.primary.set(archive_command="true")
        await here.done("snapshot")
        two, keyring, clock = {name: parts.stores[name] for name in ("S1", "S2")}, parts.keyring, parts.clock

        async def reasons_after(change: Awaitable[object]) -> str:
            for _ in range(4):
                await outlast(shown_systems.CURRENT_S)
                await system.status()
            await change
            complete = 0
            async for _ in Polls("two measurements in a row with all answers"):
                await outlast(shown_systems.CURRENT_S)
                status = await system.status()
                answered = status.commits.problems is not None and all(each.answers for each in status.stores)
                if (complete := complete + 1 if answered else 0) == 2:
                    break
            return "; ".join(each.text for each in status.assessment.reasons)

        async def fail_to_archive() -> None:
            await here.primary.set(archive_command="false")
            await here.primary.sql("SELECT pg_logical_emit_message(false, 'test', ''), pg_switch_wal()")
            await until(lambda: here.primary.sql("SELECT FROM pg_stat_archiver WHERE failed_count > 0"), "failure")

        async def delete_snapshots() -> None:
            for store in parts.stores.values():
                await store.delete(sorted(await list_keys(store, "snapshots")))

        await _until_state(system, "protected")
        now = clock.now().isoformat()
        damage = ServerDamage("primary", "1/1", now, (DamagedFile("base/5/1", 1),))
        agent = SiteAgentStatus(AWAY, "run", 1, now, "", "", 1, "protected", "standby", copy_ready=False)
        assert "damaged pages" in await reasons_after(record_damage(two, keyring, clock, damage, None))
        assert "an upgrade" in await reasons_after(write_notice(two, keyring, clock, UpgradeNotice(since=now)))
        assert "cannot archive" in await reasons_after(fail_to_archive())
        assert "snapshot" in await reasons_after(delete_snapshots())
        here.configure(more=f'[recovery]\nsite = "{AWAY}"\nlisten = "127.0.0.1:1"\ndata_dir = "away"')
        assert "cannot take over" in await reasons_after(write_agent(two, agent, keyring, clock))


async def test_a_console_that_is_not_viewed_sends_no_request() -> None:
    async with site() as here:
        with ExitStack() as stack:
            config, proxies = _through(stack, here)

            async def is_quiet() -> bool:
                before = sum(each.requests for each in proxies.values())
                await outlast(4 * CURRENT_S)
                return sum(each.requests for each in proxies.values()) == before

            async with console(here, config=config) as running:
                assert (await request(running.link)).status == 303
                assert not any(each.requests for each in proxies.values())
                await until(lambda: _shows(running.url("/overview"), "No protection service has protected"), "state")
                assert any(each.requests for each in proxies.values())
                await until(is_quiet, "end of the requests")


async def _shows(url: str, *texts: str) -> bool:
    page = (await request(url)).text
    return all(each in page for each in texts)


async def test_an_invalid_file_is_a_row_until_it_is_corrected() -> None:
    async with site() as here:
        (here.home / "shop.toml").write_text("[system")
        here.config.rename(here.home / "crm.toml")
        arguments = ["-c", VERB, "console", "--all", "--json", "--listen", "127.0.0.1:0"]
        process = Process(
            arguments, here.home / "all.log", here.environment() | {"THREEFOLD_SYSTEMS_DIR": str(here.home)}
        )
        here.processes.append(process)
        running = await console_of(process)
        await until(lambda: _shows(running.link, "1 unprotected, 1 unknown", "shop.toml is not valid TOML"), "rows")
        await until(lambda: _shows(f"{running.link}/s/shop", "Unknown", "is not valid TOML"), "overview")
        (here.home / "shop.toml").write_text((here.home / "crm.toml").read_text().replace('"crm"', '"shop"'))
        await until(lambda: _shows(f"{running.link}/systems", "2 systems: 2 unprotected"), "corrected row")
        (here.home / "shop.toml").unlink()
        await until(lambda: _shows(f"{running.link}/systems", "1 system: 1 unprotected"), "removed row")


async def test_the_passphrase_is_derived_again_only_for_a_rotated_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shown_systems, "_MIN_RARE_S", 10 * HANG_S)
    async with site() as here:
        (here.home / "wrapped.key").touch(mode=0o600)
        (here.home / "wrapped.key").write_bytes(wrap(Keyring(MASTER), Passphrase(PASSPHRASE), salt=bytes(16)))
        here.configure()
        protecting = await here.protect()
        without_key = here.home / "c.toml"
        without_key.write_text(here.config.read_text().replace("file:master.key", "file:lost.key"))
        unwrap = Mock(wraps=wrapped_keys.unwrap)
        monkeypatch.setattr(wrapped_keys, "unwrap", unwrap)
        async with _system(here, without_key, Passphrase(PASSPHRASE)) as system, _system(here) as with_file:
            for _ in range(2):
                await _until_state(system, "degraded")  # it has no snapshot
                await _until_state(with_file, "degraded")
                system.expire()
                await outlast(CURRENT_S)
            assert unwrap.call_count == 1
            rotation = here.run("keys", "rotate", "--key", env={"THREEFOLD_PASSPHRASE": PASSPHRASE})
            assert await rotation.ended() == 0, rotation.output
            await here.done("keys", "rotate", "--activate")
            key_id = keyfile.decode((here.home / "master.key").read_bytes()).key_id
            protecting.kill()
            await here.protect()  # its beacon has the new key
            await outlast(CURRENT_S)
            for each in (system, with_file):

                async def knows_the_key(each: ShownSystem = each) -> bool:
                    await _until_state(each, "degraded")
                    async with each.parts() as parts:
                        return key_id in parts.keyring.ids

                await until(knows_the_key, "new key")


async def test_a_replaced_store_is_followed() -> None:
    async with site() as here, _system(here) as system:
        protecting = await here.protect()
        await here.done("snapshot")
        await _until_state(system, "protected", "S1", "S2", "S3")
        here.ports["S4"] = (await here.add_store("S4")).port
        here.configure(more='replaces = "S3"\n')
        protecting.kill()
        await here.protect()
        await here.done("store", "replace", "S3")
        await _until_state(system, "protected", "S1", "S2", "S4")
        async with system.parts() as parts:
            assert list(parts.stores) == ["S1", "S2", "S4"]


async def test_a_fail_over_is_followed() -> None:
    async with two_sites() as sites, _system(sites.here) as system:
        await sites.ready(process=await sites.agent())
        await _until_state(system, "protected")
        sites.here.destroy_primary()
        await _until_state(system, "unknown")
        await sites.here.done("failover", "--yes")
        assert (await _until_state(system, "protected")).sites.active.site == AWAY
