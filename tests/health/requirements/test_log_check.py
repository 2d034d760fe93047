"""What the log shows of the hook, with real servers."""

import pytest

from tests.support.sites.catch_up import add_replica, catch_up, follow_all, promote
from tests.support.sites.protect_process import Site, site
from threefold.health.requirements import log_check
from threefold.health.requirements.log_check import LogCheck, _of_failed_read, check_log
from threefold.kernel.errors import Damaged, Unavailable, UnknownMasterKey
from threefold.kernel.output.finding import Severity
from threefold.protect.components import primary_of


async def _check(here: Site, switch: int = 0) -> LogCheck:
    async with here.parts() as parts:
        primary = primary_of(parts.settings)
        return await check_log(parts.stores, parts.keyring, parts.clock, primary, parts.membership, switch=switch)


@pytest.mark.slow
async def test_a_catch_up_is_seen_until_a_promotion_without_one() -> None:
    async with site(wal_segment_size=2**20) as here:
        replica = await add_replica(here)
        follow_all(here, replica)
        await here.protect()
        await here.primary.sql("CREATE TABLE saved (what text)")
        assert not (await _check(here)).caught_up

        await catch_up(here, replica)
        assert "fenced" in (await _check(here)).finding.text
        assert "fenced" not in (await _check(here, switch=1)).finding.text
        await promote(here, replica)
        await replica.sql("INSERT INTO saved VALUES ('after the promotion')")
        assert (await _check(here)).caught_up

        await replica.server.stop("fast")
        (replica.server.data_dir / "standby.signal").touch()
        await replica.server.start()
        await promote(here, replica)
        assert not (await _check(here)).caught_up


def test_only_damage_counts_as_a_lost_log() -> None:
    errors = (Damaged("bad bytes"), UnknownMasterKey("0123abcd"), Unavailable("no answer"))
    assert [_of_failed_read(each).id for each in errors] == ["data-lost/log", "log-unchecked", "log-unchecked"]


async def test_a_store_that_was_set_back_does_not_hide_a_lost_log(monkeypatch: pytest.MonkeyPatch) -> None:
    async def damaged(*_: object, on_rollbacks, **__: object) -> None:
        on_rollbacks({"S1": "it was set back"})
        raise Damaged("slot 7 is damaged on S2 and S3")

    monkeypatch.setattr(log_check, "_decide", damaged)
    found = (await check_log({}, None, None, None, None)).finding
    assert (found.id, found.severity) == ("data-lost/log", Severity.CRITICAL)
    assert "store S1 lacks data" in found.cause
    assert found.remedy.startswith("first bring back")
