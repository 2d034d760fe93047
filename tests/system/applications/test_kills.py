"""Real applications lose their database, their files and a store together, under load, and serve every attachment.

The test protects Debian's Redmine and a small Django application with `init` and `up`. Four clients upload through the
application until Threefold, a store, PostgreSQL and the application are killed and their disks erased. The recovered
application must serve every confirmed attachment: for the end of the log, for an earlier moment, and after a fail-over.
"""

from __future__ import annotations

import shutil

import pytest

from tests.support.applications.application import Application
from tests.support.applications.django import Django
from tests.support.applications.protected import protected
from tests.support.applications.redmine import Redmine
from tests.support.sites.two_sites import AWAY

pytestmark = pytest.mark.slow
_UPLOADS = 40


@pytest.mark.parametrize("kind", [Redmine, Django])
async def test_recovery_has_every_confirmed_attachment(kind: type[Application]) -> None:
    async with protected(kind) as site:
        async with site.uploads.load():
            await site.uploads.progress(_UPLOADS)
            site.disaster()
        await site.sites.here.recover()
        await site.start_application()
        await site.uploads.check(site.database, site.uploads.confirmed)


@pytest.mark.parametrize("kind", [Django, Redmine])
async def test_earlier_moment_has_the_attachments_that_were_deleted_afterwards(kind: type[Application]) -> None:
    async with protected(kind) as site:
        uploads = site.uploads
        async with uploads.load():
            await uploads.progress(_UPLOADS)
            before = set(uploads.confirmed)
            ((moment,),) = await site.database.sql("SELECT clock_timestamp()")
            await uploads.delete(site.database, sorted(before)[::2])
            await uploads.progress(_UPLOADS)
            site.disaster()
        await site.sites.here.recover("--to", moment.isoformat())
        await site.start_application()
        await uploads.check(site.database, before)
        assert uploads.confirmed - set(await uploads.rows(site.database)), "later uploads are in the database"


@pytest.mark.parametrize("kind", [Django, Redmine])
async def test_failover_and_a_later_recovery_have_every_confirmed_attachment(kind: type[Application]) -> None:
    async with protected(kind, recovery_site=True) as site:
        uploads, agent = site.uploads, await site.sites.agent()
        async with uploads.load():
            await uploads.progress(_UPLOADS)
            site.disaster(spare=agent)
        await site.fail_over()
        await site.start_application()
        await uploads.check(site.database, uploads.confirmed)

        async with uploads.load():
            await uploads.progress(_UPLOADS)
            site.disaster()
        shutil.rmtree(site.sites.copies(AWAY))
        await site.sites.here.recover()
        await site.start_application()
        await uploads.check(site.database, uploads.confirmed)
