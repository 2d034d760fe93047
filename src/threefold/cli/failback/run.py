"""`threefold failback`: makes the primary's original site active again, with a planned switch."""

from __future__ import annotations

from threefold.cli.failback.options import FailbackOptions
from threefold.cli.failover.options import FailoverOptions
from threefold.cli.failover.run import failover


async def failback(given: FailbackOptions) -> None:
    original_site = given.settings.sites()[0].name
    await failover(FailoverOptions(**vars(given), to=original_site, planned=True))
