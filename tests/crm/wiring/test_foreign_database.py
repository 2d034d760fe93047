"""The CRM creates no table in another application's database, unless the settings agree."""

from __future__ import annotations

import pytest

from tests.support.postgres.cluster import cluster
from threefold.kernel.errors import Refused
from threefold.settings.sections.sections import CrmSettings
from threefold_crm.wiring.crm_wiring import prepare


async def test_another_applications_database_needs_consent_once() -> None:
    plain, agreed = (CrmSettings(crm={"dsn": "", "share_database": each}) for each in (False, True))
    async with cluster(18) as pg:
        await pg.sql("CREATE SCHEMA shop; CREATE TABLE shop.migrations (id int)")
        with pytest.raises(Refused, match="holds another application"):
            prepare(plain, pg.dsn())
        assert await pg.sql("SELECT to_regnamespace('crm')") == [(None,)]
        assert prepare(agreed, pg.dsn())
        assert prepare(plain, pg.dsn()) == []
