"""The site of the how-to pages about a PostgreSQL and stores of one's own."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.support.docs.terminal import Terminal, terminal
from tests.support.postgres.cluster import PASSWORD
from tests.support.sites.protect_process import Site, site

README_STORES = ("sftp://dr@one.example.com/home/dr/crm", "sftp://dr@two.example.com/home/dr/crm", "s3://acme-dr/crm")


@asynccontextmanager
async def own() -> AsyncIterator[tuple[Site, Terminal]]:
    """PostgreSQL and three storage servers, and a terminal whose commands find their settings."""
    async with (
        site(settings={"fsync": "on"}) as here,
        terminal(**here.environment(), THREEFOLD_CONFIG=str(here.config)) as shell,
    ):
        yield here, shell


@asynccontextmanager
async def application() -> AsyncIterator[tuple[Site, Terminal, dict[str, str]]]:
    """An unprotected application with a table and /srv/uploads, without settings. Also the words for a `Guide`."""
    async with site(settings={"fsync": "on"}) as here, terminal(**here.secrets, PGPASSWORD=PASSWORD) as shell:
        server = here.primary.server
        await server.stop()
        del server.settings["synchronous_standby_names"]
        await server.start()
        await here.primary.sql(
            f"""CREATE ROLE postgres LOGIN SUPERUSER PASSWORD '{PASSWORD}'; CREATE ROLE crm LOGIN PASSWORD '{PASSWORD}';
            CREATE TABLE documents AS SELECT 'contract.txt' AS file; ALTER TABLE documents OWNER TO crm"""
        )
        (shell.home / "srv/uploads").mkdir()
        (shell.home / "srv/uploads/contract.txt").write_text("signed")
        yield here, shell, {"localhost/crm": f"127.0.0.1:{server.port}/postgres", "5432": str(server.port)}
