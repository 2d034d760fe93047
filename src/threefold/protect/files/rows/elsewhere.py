"""Counts the rows of known applications whose files are in a bucket or at another provider.

`status`, `check` and the DRaaS server call it, so it needs neither a set nor a files agent. It asks one database at a
time, to need few connections, and each query gives way to a migration (row_queries.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.protect.applications.known_applications import Application
from threefold.protect.applications.left_out import RowsElsewhere
from threefold.protect.files.rows.row_queries import count_elsewhere, on_primary


async def find_elsewhere(
    dsn: str, applications: Iterable[Application], clock: Clock, within_s: float
) -> tuple[RowsElsewhere, ...]:
    """Count in each application's database the rows whose files are elsewhere, within ``within_s`` for all.

    One query may take half of that time, so that a large table leaves time for the other databases. It raises no error:
    a failure is part of that application's result.
    """
    found, deadline = [], clock.monotonic() + within_s
    for each in applications:
        count = partial(count_elsewhere, application=each, statement_s=within_s / 2)
        try:
            if (left_s := deadline - clock.monotonic()) <= 0:
                raise TimeoutError
            async with asyncio.timeout(left_s):
                found.append(RowsElsewhere(each, await on_primary(dsn, each.database, clock, count)))
        except TimeoutError:
            found.append(RowsElsewhere(each, {}, Unavailable(f"no answer within {within_s:g} s", hint="try again")))
        except ThreefoldError as error:
            found.append(RowsElsewhere(each, {}, error))
    return tuple(found)
