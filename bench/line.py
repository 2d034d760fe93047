"""Measures how soon an import is protected on an office's uplink. Needs root, `tc` and `iptables`.

One transaction writes data that does not compress. It is protected when its commit returns. That time is compared
with two plain TCP transfers of the same data over the same line. While the third copy and the segments follow, one
client commits five times a second. The bytes sent include the packets' headers, which alone give a ratio of 1.05.
"""

from __future__ import annotations

import argparse
import os
import socket
import sys
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Timer
from typing import Final

from tests.support.line import Line, missing_requirement, office_line

from bench.line_process import TRANSPORTS
from bench.rig import STORES, Rig
from bench.sftp import distant_sftp_stores

_COMMIT_INTERVAL_S: Final = 0.2
_QUIET_S: Final = 6.0  # the rest has been sent when the line carries only commits and beacons for this long
_QUIET_BYTES: Final = 400_000
_MAX_PLAIN_S: Final = 20.0  # a longer plain transfer is extrapolated
_GIVE_UP: Final = 8  # times what two copies need
_COLUMNS: Final = (
    *("Mbit/s", "two plain copies, s", "protected, s", "ratio", "all sent, s", "sent, MB", "accepted, MB", "ratio"),
    *("commits meanwhile: p50, ms", "p99", "longest"),
)


class _LineRig(Rig):
    """A rig whose processes use one transport, and whose stores count what they accept."""

    transport = TRANSPORTS[0]

    def threefold(self, *arguments: str) -> list[str]:
        return [sys.executable, "-m", "bench.line_process", self.transport, *arguments]

    def accepted_bytes(self) -> int:
        logs = [self.base / f"{name}.log" for name in (*STORES, "protect")]
        lines = (line for log in logs for line in log.read_text().split("\n")[:-1])
        return sum(int(line.split()[1]) for line in lines if line.startswith("accepted "))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.line", description=__doc__)
    parser.add_argument("--mbit", type=float, nargs="+", default=[2, 5, 20, 100], help="the uplink's rates")
    parser.add_argument("--megabytes", type=int, default=20, help="the size of the import")
    parser.add_argument("--queue", type=float, default=0.2, help="the longest wait in the router's queue, in seconds")
    parser.add_argument("--loss", type=float, default=0.0, help="the share of lost packets, such as 0.01")
    parser.add_argument("--transport", choices=TRANSPORTS, default=TRANSPORTS[0])
    parser.add_argument("--congestion", default="cubic", help="TCP's congestion control")
    parser.add_argument("--log", action="store_true", help="also print the log of the DRaaS server")
    parser.add_argument("--dir", type=Path)
    options = parser.parse_args()
    if reason := missing_requirement():
        parser.error(reason)
    print(f"| {' | '.join(_COLUMNS)} |\n|" + "--:|" * len(_COLUMNS))
    for mbit in options.mbit:
        print(f"| {mbit:g} | {' | '.join(_row(mbit, options))} |", flush=True)


def _row(mbit: float, options: argparse.Namespace) -> list[str]:
    """Measures a new system, which knows nothing about its line yet."""
    size = options.megabytes * 10**6
    rig = _LineRig(options.dir)
    rig.transport = options.transport
    with office_line(options.congestion) as line, rig:
        line.up.shape(mbit, queue_s=options.queue, loss=options.loss)
        sample = min(size, int(mbit * 1e6 / 8 * _MAX_PLAIN_S / 2))
        plain_s = _two_plain_copies_s(line, sample) * size / sample
        rig.sql("CREATE TABLE commits (n int); CREATE TABLE import (data bytea STORAGE EXTERNAL)")
        with distant_sftp_stores(rig, 0.0) if options.transport == "sftp" else rig.with_addresses({}):
            rig.config.write_text(line.through(rig.config.read_text()))
            with rig.ours():
                cells = _measure(rig, line, size, plain_s)
        if options.log:
            print((rig.base / "protect.log").read_text(), file=sys.stderr)
    return [f"{plain_s:.1f}", *cells]


def _measure(rig: _LineRig, line: Line, size: int, plain_s: float) -> list[str]:
    limit_s = _GIVE_UP * plain_s + 30
    _commit_until_quiet(rig, line, limit_s)  # the third copy of the WAL with which the log began
    sent, accepted = line.up.sent_bytes(), rig.accepted_bytes()
    give_up = Timer(limit_s, rig.require, [""])
    give_up.start()
    try:
        protected_s = _import(rig, size)
        rest_s, waits = _commit_until_quiet(rig, line, limit_s - protected_s)
        gave_up = give_up.finished.is_set()
    finally:
        give_up.cancel()
    sent = line.up.sent_bytes() - sent
    accepted = rig.accepted_bytes() - accepted
    never = f"not in {limit_s:.0f}"
    return [
        *([f"{protected_s:.1f}", f"{protected_s / plain_s:.2f}"] if waits else [never, ""]),
        never if gave_up else f"{protected_s + rest_s:.0f}",
        *(f"{sent / 1e6:.1f}", f"{accepted / 1e6:.1f}", f"{sent / max(accepted, 1):.2f}"),
        *(f"{waits[round((len(waits) - 1) * share)] * 1000:.0f}" if waits else "" for share in (0.5, 0.99, 1)),
    ]


def _import(rig: Rig, size: int) -> float:
    """Returns the seconds from the start of the import until its commit has returned."""
    path = rig.base / "import"
    path.write_bytes(os.urandom(size))
    path.chmod(0o644)
    with rig.connect() as connection:
        began = time.monotonic()
        connection.execute("INSERT INTO import SELECT pg_read_binary_file(%s)", [str(path)])
        return time.monotonic() - began


def _commit_until_quiet(rig: Rig, line: Line, limit_s: float) -> tuple[float, list[float]]:
    """Returns for how long the line stayed busy, and the sorted durations of the commits in that time."""
    began = time.monotonic()
    commits: dict[float, float] = {}
    counts = deque([(0.0, line.up.sent_bytes())])
    with rig.connect() as connection:
        while (at := time.monotonic() - began) < limit_s and at - counts[0][0] < _QUIET_S:
            connection.execute("INSERT INTO commits VALUES (1)")
            commits[at] = time.monotonic() - began - at
            time.sleep(max(_COMMIT_INTERVAL_S - commits[at], 0))
            counts.append((time.monotonic() - began, line.up.sent_bytes()))
            while counts[-1][1] - counts[0][1] > _QUIET_BYTES:
                counts.popleft()
    busy_s = counts[0][0]
    return busy_s, sorted(took for at, took in commits.items() if at <= busy_s + _COMMIT_INTERVAL_S)


def _two_plain_copies_s(line: Line, size: int) -> float:
    """Returns the seconds in which two connections carry ``size`` bytes each."""
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(4) as threads:

        def send() -> None:
            with socket.create_connection((line.address, server.getsockname()[1])) as connection:
                connection.sendall(bytes(size))

        def receive() -> None:
            with server.accept()[0] as connection:
                while connection.recv(2**20):
                    pass

        began = time.monotonic()
        for each in [threads.submit(work) for work in (receive, receive, send, send)]:
            each.result()
        return time.monotonic() - began


if __name__ == "__main__":
    main()
