"""Runs a short query with libpq alone, so that cancelling it never waits.

psycopg answers a cancellation with a cancel request, which needs another connection and waits for a server that hangs.
"""

from __future__ import annotations

import asyncio

import psycopg
from psycopg import pq


async def result_of(pg: pq.abc.PGconn, query: str) -> pq.abc.PGresult:
    """Run a query and return its result, which may be an error. After a cancellation, close the connection.

    Raises psycopg.OperationalError if the connection fails.
    """
    pg.send_query(query.encode())
    pg.flush()  # a short query fits into the socket of an idle connection
    results = []
    while True:
        while pg.is_busy():
            await readable(pg.socket)
            pg.consume_input()
        if (result := pg.get_result()) is None:
            break
        results.append(result)
    if not results:
        raise psycopg.OperationalError("the server sent no result")
    return results[0]


async def readable(descriptor: int) -> None:
    """Wait until the socket ``descriptor`` has data to read."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(descriptor, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(descriptor)
