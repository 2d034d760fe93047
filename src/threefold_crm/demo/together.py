from __future__ import annotations

import asyncio
from collections.abc import Awaitable

from threefold.kernel.process.tasks import cancel_and_wait


async def together(*work: Awaitable[object]) -> None:
    """Run all at once. The first error cancels the others, and is raised as it is."""
    tasks = [asyncio.ensure_future(each) for each in work]
    try:
        await asyncio.gather(*tasks)
    finally:
        await cancel_and_wait(*tasks)
