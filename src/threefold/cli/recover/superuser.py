"""Finds the name of the database's superuser, for the command that protects it again."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.recover.plan.log import only_store
from threefold.settings.components import Components
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.stored_settings import read_newest


@asynccontextmanager
async def reading_superuser(parts: Components, only: str | None) -> AsyncIterator[Callable[[], str]]:
    """Ask each store in the background, and yield a function that returns the name without waiting."""
    name = "postgres"

    async def ask(store: str) -> None:
        nonlocal name
        with suppress(ThreefoldError):
            found = await read_newest(only_store(parts.stores, store), parts.keyring, parts.settings.system.name)
            if found.settings and found.settings.superuser:
                name = found.settings.superuser

    stores = only_store(parts.stores, only) if deployment_of(parts.settings).up_protects_existing_database else {}
    tasks = [asyncio.create_task(ask(each)) for each in stores]
    try:
        yield lambda: name
    finally:
        await cancel_and_wait(*tasks)
