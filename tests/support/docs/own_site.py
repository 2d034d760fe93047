"""The site of the how-to pages about a PostgreSQL and stores of one's own."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.support.docs.terminal import Terminal, terminal
from tests.support.sites.protect_process import Site, site


@asynccontextmanager
async def own() -> AsyncIterator[tuple[Site, Terminal]]:
    """PostgreSQL and three storage servers, and a terminal whose commands find their settings."""
    async with (
        site(settings={"fsync": "on"}) as here,
        terminal(**here.environment(), THREEFOLD_CONFIG=str(here.config)) as shell,
    ):
        yield here, shell
