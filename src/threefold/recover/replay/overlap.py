"""Lets PostgreSQL replay a long log while the rest of it is being fetched.

PostgreSQL runs its restore_command before it opens a segment in ``pg_wal``, and ends the replay if the segment is
missing. Here the command first sends the segment's name to this process, over the server's standard input, and waits
for an answer. If this process is killed, the command exits with a code above 125. PostgreSQL then stops with an error
instead of taking that for the end of the log (xlogarchive.c, RestoreArchivedFile).
"""

from __future__ import annotations

import asyncio
import socket
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any, Final

from threefold.kernel.lsn import Lsn
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres.server.process import Server
from threefold.postgres.wal.layout import parse_segment_name
from threefold.postgres.wal.timeline import history_name
from threefold.recover.plan.replay_plan import ReplayPlan
from threefold.recover.replay.start_server import Promoted, ended_early
from threefold.recover.wal.wal_feed import WalFeed

# The beginning of the restore_command: it sends the file's name to this process, and waits for the answer.
ASK: Final = 'echo %f >&0 && read -r answer && test "$answer" = %f || exit 255'


class StartOver(Exception):
    """Asks for a second attempt at the recovery, which fetches all of the log before the replay.

    The end of the log has shown that the replay began on a wrong assumption. The message says what was found.
    """


async def replay_while_fetching(
    server: Server,
    feed: WalFeed,
    plan: ReplayPlan,
    replay: Callable[[], Coroutine[Any, Any, Promoted]],
    fetch_rest: Callable[[], Awaitable[None]],
) -> Promoted:
    """Let PostgreSQL replay the log while its rest is fetched, and return the result of the promotion.

    ``replay`` starts the server and waits for the promotion; ``fetch_rest`` ends the WAL at the target. An error of
    either is raised. ``replay`` is cancelled then, and has to kill the server. Raises Damaged if PostgreSQL ends its
    replay before the log is complete.
    """

    async def complete() -> None:
        """Wait until the WAL ends at the target, and then let the replay read all of it."""
        await fetch_rest()
        await feed.complete()

    async with _connected(server) as (reader, writer):
        replaying = asyncio.create_task(replay())
        fetching = asyncio.create_task(complete())
        answering = asyncio.create_task(_answer(reader, writer, feed, plan, before_promotion=fetching.cancel))
        tasks: set[asyncio.Task[Any]] = {replaying, fetching, answering}
        try:
            while not replaying.done():
                done, tasks = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    if not task.cancelled():
                        task.result()
        finally:
            await cancel_and_wait(*tasks)
    if fetching.cancelled():  # an invalid record has ended the replay before the log was complete
        raise ended_early(server, replaying.result())
    return replaying.result()


@asynccontextmanager
async def _connected(server: Server) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Make a socket the standard input of a server that starts in the block, and yield the socket's other end.

    The restore_command asks this process for each file through that socket.
    """
    ours, theirs = socket.socketpair()
    with theirs:
        reader, writer = await asyncio.open_connection(sock=ours)
        server.stdin = theirs.fileno()
        try:
            yield reader, writer
        finally:
            server.stdin = subprocess.DEVNULL
            writer.close()


async def _answer(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    feed: WalFeed,
    plan: ReplayPlan,
    *,
    before_promotion: Callable[[], object],
) -> None:
    """Answer each request of PostgreSQL's restore_command as soon as PostgreSQL may look for the named file.

    The answer is the same name. After the first segment, PostgreSQL asks for the next timeline's history only when its
    replay has ended, so ``before_promotion`` is called at that request.
    """
    size = plan.snapshot.segment_size
    has_begun = False
    async for line in reader:
        name = line.decode().strip()
        if not name.endswith(".history"):
            has_begun = True
            await feed.wanted(Lsn(parse_segment_name(name, size)[1] * size))
        elif has_begun and name == history_name(plan.timeline + 1):
            before_promotion()
        writer.write(line)
        await feed.delete_replayed()
