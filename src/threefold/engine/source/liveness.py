"""Whether a PostgreSQL answers at the source's address, also with a refusal."""

from __future__ import annotations

import asyncio
from typing import Final

from psycopg import pq
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.engine.source.config import SourceConfig

_ADDRESS: Final = ("host", "hostaddr", "port", "service")
_TIMEOUT_S: Final = 5


async def source_answers(config: SourceConfig) -> bool:
    """A refused login, a full server and one that is starting all answer. So does one with an invalid certificate.

    The server is not verified, so it receives neither the role's name nor its password.
    """
    address = {name: value for name, value in conninfo_to_dict(config.source_dsn).items() if name in _ADDRESS}
    conninfo = make_conninfo(
        "user=threefold_ping password=none dbname=postgres sslmode=prefer gssencmode=disable",
        connect_timeout=_TIMEOUT_S,
        **address,
    )
    return await asyncio.to_thread(pq.PGconn.ping, conninfo.encode()) != pq.Ping.NO_RESPONSE
