"""The first `threefold up` has a person decide about each unlogged table."""

import shlex
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from tests.support.postgres.cluster import PASSWORD, SUPERUSER, cluster
from threefold.host.postgres_setup.administrator import Administrator
from threefold.host.postgres_setup.existing_primary import ExistingPrimary
from threefold.host.up import existing_steps
from threefold.host.up.existing_steps import ExistingPrimarySteps
from threefold.host.up.flow import UpRequest
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import NotFound, Refused
from threefold.settings.home import Home

_SETTINGS = '[system]\nname = "shop"\ndsn = "host=db user=ours"\n[keys]\nmaster = "file:master.key"\n'
_STORES = "".join(f'[[store]]\nname = "S{number}"\nurl = "s3://bucket-{number}/x"\n' for number in (1, 2, 3))


async def test_each_table_needs_a_decision_unless_the_system_was_protected_before(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster(18, all_databases=True) as server:
        for database in ("closed", "crm"):
            await server.sql(f"CREATE DATABASE {database}")
        await server.sql("REVOKE CONNECT ON DATABASE closed FROM PUBLIC; CREATE UNLOGGED TABLE cache ()")
        for table in ('"Leads" (id int PRIMARY KEY)', 'calls (id int REFERENCES "Leads")'):
            await server.sql(f"CREATE UNLOGGED TABLE {table}", dbname="crm")
        primary = ExistingPrimary(server.dsn(user="ours"))
        administrator = Administrator(SUPERUSER, SystemClock(), print)
        administrator.password = PASSWORD
        await administrator.prepare_role(primary)
        monkeypatch.setattr(existing_steps, "configured_primary", lambda _: primary)
        (tmp_path / "threefold.toml").write_text(_SETTINGS + _STORES)

        async def start(*answers: str | None, has_log: bool = False, for_recover: bool = False) -> None:
            dialogue = Mock(choose_for=AsyncMock(side_effect=answers))
            stack = Mock(run=AsyncMock(side_effect=[{"log": {"timeline": 1}} if has_log else NotFound("no log")]))
            steps = ExistingPrimarySteps(
                Home.at(tmp_path), UpRequest(must_protect=for_recover), dialogue, administrator
            )
            await steps._decide_unlogged(stack)

        await start(has_log=True)
        await start(for_recover=True)
        with pytest.raises(Refused, match=r'public."Leads" in database crm.*public.cache') as refusal:
            await start(None)
        command = shlex.split(refusal.value.hint.splitlines()[1])
        assert command == ["threefold", "up", str(tmp_path), "--admin", SUPERUSER, "--unlogged", "log"]

        await start("log", "log", "accept")
        assert list(Home.at(tmp_path).settings.system.accept) == ["unlogged-tables/postgres/public.cache"]
        assert await server.sql("SELECT 1 FROM pg_class WHERE relpersistence = 'u'", dbname="crm") == []
        await start()
