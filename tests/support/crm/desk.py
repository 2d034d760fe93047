"""An emergency desk's database with its link to the site, and an application's tables that feed it, without HTTP."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial

from tests.support.crm.database import Crm, crm
from threefold.features.desk_feed.feed_queries import Queries, read_feed
from threefold.kernel.clock import SystemClock
from threefold.kernel.protocols.desk_protocol import FeedResult, SendingSite
from threefold_crm.emergency_desk.site_link import LinkDeps, SiteLink
from threefold_crm.erasing import erasure
from threefold_crm.erasing.erasure_ledger import ErasureLedger
from threefold_crm.model.permissions import SYSTEM

SITE = SendingSite("acme", 3)
QUERIES = Queries("postgres", "the settings", "TABLE customers", "TABLE orders")
TABLES = """
    CREATE TABLE customers (id int, name text, email text, phone text, company text, blocked bool, erased bool,
        other_phones text, language text, city text, country text);
    CREATE TABLE orders (id int, customer_id int, amount numeric, currency text, date date);
    INSERT INTO customers SELECT n, 'Person ' || n || 'x', 'p' || n || '@example.com' FROM generate_series(1, 20) n"""


class JumpingClock(SystemClock):
    """Only its monotonic time jumps, so that its date stays that of the database."""

    ahead_s = 0.0

    def monotonic(self) -> float:
        return super().monotonic() + self.ahead_s


@dataclass
class Desk:
    crm: Crm
    link: SiteLink
    clock: JumpingClock

    async def sql(self, query: str, *params: object) -> list[tuple]:
        return await self.crm.pg.sql(query, params or None)

    async def feed(self, change: str = "", *, is_agreed: bool = False, sender: SendingSite = SITE) -> FeedResult | None:
        """Changes the application with this statement, and feeds."""
        if change:
            await self.sql(change)
        found = await read_feed(self.crm.pg.dsn(), QUERIES, datetime.now(UTC).date())
        return await self.link.take_feed(sender, found.digest, found.body(), is_agreed=is_agreed)

    async def contact(self, number: int):
        ((found,),) = await self.sql("SELECT id FROM crm.contacts WHERE email = %s", f"p{number}@example.com")
        return found

    async def erase(self, contact) -> None:
        async with self.crm.database.write(SYSTEM) as tx:
            await self.link.deps.erase(tx, contact, "on request")

    async def tables_with(self, text: str) -> list[str]:
        """Names the tables of the desk in which this text occurs."""
        tables = await self.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'crm'")
        searches = [f"SELECT '{name}' FROM crm.{name} t WHERE strpos(t::text, '{text}') > 0" for (name,) in tables]
        return [name for (name,) in await self.sql(" UNION ".join(searches))]


@asynccontextmanager
async def fed_desk() -> AsyncIterator[Desk]:
    """A desk that has got twenty customers."""
    async with crm(settings={"autovacuum": "off"}) as made:
        clock, folder = JumpingClock(), made.pg.folder
        erase = partial(erasure.erase, ledger=ErasureLedger(folder / "erasures.jsonl"))
        deps = LinkDeps(made.database, clock, folder / "crm/desk.json", lambda: "key", 180, erase, lambda: True)
        desk = Desk(made, SiteLink(deps), clock)
        assert await desk.feed(TABLES) == FeedResult(added=20)
        yield desk
