"""`threefold recover --datadir`: a method for Patroni's bootstrap.

Patroni would start a folder that is still in recovery without its signal file, and so without a new timeline. So this
method replays the log, promotes the server and stops it. The server has only a private socket meanwhile.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from threefold.kernel.errors import ThreefoldError
from threefold.postgres.binaries import Binaries, account
from threefold.recover.request import StartOptions

_SOCKET_NUMBER: Final = 5432  # names the socket; no port is opened


@contextmanager
def private_server(find_binaries: Callable[[int], Binaries], settings: Mapping[str, str]) -> Iterator[StartOptions]:
    """The server for the replay. SIGTERM, with which Patroni cancels a method, cancels the block."""
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    terminated = asyncio.Event()

    def terminate() -> None:
        terminated.set()
        if task:
            task.cancel()

    loop.add_signal_handler(signal.SIGTERM, terminate)
    try:
        with TemporaryDirectory(prefix="threefold-") as folder:
            if os.geteuid() == 0:
                os.chown(folder, account().uid, account().gid)
            yield StartOptions(find_binaries, _SOCKET_NUMBER, "", Path(folder), settings=settings, for_patroni=True)
    except asyncio.CancelledError:
        if not terminated.is_set():
            raise
        raise ThreefoldError("the recovery was stopped by SIGTERM", hint="start Patroni again") from None
    finally:
        loop.remove_signal_handler(signal.SIGTERM)
