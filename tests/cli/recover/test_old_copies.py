"""Old copies without their log, with real servers: recovery, export, and what the released builds do with them."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from tests.recover.eject.test_eject import _give_to_postgres, _promoted, _query, _run_shell
from tests.support.ports import free_port
from tests.support.postgres.cluster import folder
from tests.support.sites import attachments
from tests.support.sites.old_copies import SETTINGS, site_with_old_copies
from tests.support.sites.protect_process import NAMES, Site
from tests.support.sites.upgrading import Build, earlier_build
from tests.support.waiting import until
from threefold.storage.stores.store import list_keys

pytestmark = pytest.mark.slow
_SIZE = "SELECT size FROM shop.attachments"


def _lose_site(here: Site) -> None:
    for process in here.processes:
        process.kill()
    here.destroy_primary()
    shutil.rmtree(here.home / "uploads")


async def _recovers(here: Site, content: str, target: str) -> None:
    _lose_site(here)
    await here.recover("--to", target)
    assert await here.primary.sql(_SIZE) == [(len(content),)]
    assert (here.home / "uploads/offer").read_text() == content


async def _stock_postgres_recovers(here: Site, export: Path, snapshot: str, content: str) -> None:
    """Follows the README of an export."""
    text, port = (export / "README.md").read_text(), free_port()
    (block,) = re.findall(r"```\n(.*?)```", text, re.DOTALL)
    settings = re.findall(r"`(\w+ = '\w+')`", text.partition("## Single moments")[2])
    block = block.replace("\nEND\n", "\n".join(["", *settings, f"port = {port}", "END", ""]))
    block = re.sub("BASE=.*", f"BASE=base/{snapshot}", block)
    result = _run_shell(here, block)
    assert result.returncode == 0, result.stderr
    try:
        await until(lambda: _promoted(port), "promotion")
        assert await _query(port, _SIZE) == [(len(content),)]
    finally:
        _run_shell(here, *block.splitlines()[:4], 'pg_ctl stop -m immediate -D "$PGDATA"', 'rm -r "$PGDATA"')
    assert (export / f"base/{snapshot}-files/files/attachments/offer").read_text() == content


async def test_old_copies_recover_with_their_files_also_from_an_earlier_part_of_the_log() -> None:
    async with site_with_old_copies() as copies:
        here = copies.here
        listed = await here.done("list")
        assert listed["pins"] == copies.pins
        states = [(each["single_moment"], each["unusable"]) for each in listed["snapshots"]]
        assert states == [(True, "")] * 2 + [(False, "")] * 2
        assert listed["since"] == listed["snapshots"][2]["taken"]
        assert (await here.done("verify", "--deep"))["restorable"]
        refused = await here.refused("recover", "--to", copies.in_gap.isoformat(), "--into", here.home / "copy")
        assert re.findall(r"--snapshot (\S+)", refused["hint"]) == list(copies.pins.values())
        shown = here.run("list")
        await shown.ended()
        _, second = re.findall(r"recover --to (\d\S+)", shown.output)

        await here.whole()
        here.stores["S1"].kill()
        await _recovers(here, "before-upgrade", second)
        await _recovers(here, "audit", "pin:audit")

        # The old copy becomes production, so that both pins are in an earlier part of the log.
        await here.protect()
        here.run("files", "run", log="files")
        await attachments.attach(here, 1, "offer", b"new")
        for command in ("snapshot", "snapshot", "prune", "prune"):
            await here.done(command)
        listed = await here.done("list")
        assert [each["part"] for each in listed["snapshots"]] == [0, 0, 1, 1]
        await _recovers(here, "before-upgrade", "pin:before-upgrade")

        home = folder("tf-ejected-")
        try:
            assert (await here.done("eject", "--store", "S2", "--to", home / "export"))["skipped"] == {}
            _give_to_postgres(here, home)
            for name, snapshot in copies.pins.items():
                await _stock_postgres_recovers(here, home / "export/earlier/0", snapshot, name)
        finally:
            shutil.rmtree(home)


async def _data_keys(here: Site) -> set[tuple[str, str]]:
    kinds = ("snapshots", "packs", "wal", "files/packs", "documents/prune")
    async with here.parts() as parts:
        listings = [(name, await list_keys(parts.stores[name], kind)) for name in NAMES for kind in kinds]
    return {(name, key) for name, keys in listings for key in keys or ()}


async def test_the_prune_and_the_scrub_of_released_builds_delete_nothing(tmp_path: Path) -> None:
    async with site_with_old_copies() as copies:
        here = copies.here
        before = await _data_keys(here)
        assert any(key.startswith("wal/") for _, key in before)
        here.config = here.configure(more=SETTINGS.removeprefix(attachments.SETTINGS), to="released.toml")
        for commit in ("3e737fb", "900c2b04", "72964a72", "7689363a"):
            released = Build(here, earlier_build(commit, tmp_path))
            assert "needs-a-newer-threefold" in (await released.run("prune", code=3))["error"]
            await released.run("store", "scrub", code=None)
            assert before <= await _data_keys(here)
        assert "prune" in (await released.run("snapshot", code=None))["error"]
        audit = copies.pins["audit"]
        await released.run(
            "recover", "--to", "immediate", "--snapshot", audit, "--into", here.home / "copy", "--no-files"
        )

        # This build holds a pin back while a released one runs.
        waiting = released.start("protect")
        here.config = here.home / "threefold.toml"

        async def is_held_back() -> bool:
            known = (await here.done("upgrade", "check"))["threefold"]["processes"]
            return sum(each["role"] == "protect" for each in known) > 1

        await until(is_held_back, "the registration of the released build")
        assert "old-copies is unknown" in (await here.refused("snapshot", "--pin", "other"))["error"]
        waiting.kill()

        assert (await here.done("store", "scrub"))["lost"] == []
        listed = await here.done("list")
        assert (listed["gone"], {each["unusable"] for each in listed["snapshots"]}) == ([], {""})
        await _recovers(here, "audit", "pin:audit")
