"""Measures what threefold-sftp keeps of the log's entries in a day, at ten commits a second.

    python -m bench.kept

The program runs in this process, with a clock that is moved by hand. Each commit is one entry, and the entries are
deleted whenever they fill a segment, as a trim does. Every segment is deleted too, as a prune does later. The goal is
at most 1.2 times their bytes, in under 2,000 files a day. The entries alone have the worst ratio, and are shown apart.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from pathlib import Path
from unittest.mock import patch

from tests.support.storage.sftp_program import Client, ServerClock, served_store

from threefold.storage.stores.sftp import packets

COMMITS_A_SECOND = 10
SEGMENT_BYTES = 16 << 20


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hours", type=int, default=2, help="the figures are scaled from these to a day")
    parser.add_argument("--entry-bytes", type=int, nargs="+", default=[300, 8000])
    options = parser.parse_args()
    print(
        "| bytes of an entry | on the disk to bytes: entries | with segments | files and folders a day | history, s |"
    )
    print("|--:|--:|--:|--:|--:|")
    for size in options.entry_bytes:
        clock = ServerClock()
        with (
            tempfile.TemporaryDirectory() as folder,
            patch("threefold.storage.stores.sftp.sftp_program.time", clock),
            Client(served_store(Path(folder))) as client,
        ):
            print(measure(client, Path(folder), clock, size, options.hours))


def measure(client: Client, root: Path, clock: ServerClock, size: int, hours: int) -> str:
    entries = hours * 3600 * COMMITS_A_SECOND
    for kind in ("log", "wal"):
        (root / "store" / kind / "00000001").mkdir(parents=True)
    waiting: list[str] = []
    segments = 0
    for slot in range(entries):
        clock.advance(1 / COMMITS_A_SECOND)
        waiting.append(f"store/log/00000001/{slot:012x}")
        (root / waiting[-1]).write_bytes(os.urandom(size))
        os.utime(root / waiting[-1], ns=(clock.time_ns(), clock.time_ns() + int.from_bytes(os.urandom(3))))
        if len(waiting) * size >= SEGMENT_BYTES:
            segments += 1
            waiting.append(f"store/wal/00000001/{segments:010x}")
            (root / waiting[-1]).write_bytes(bytes(SEGMENT_BYTES))
        elif slot < entries - 1:
            continue
        assert all(each.ok for each in client.together(*map(packets.remove, waiting)))
        waiting.clear()

    began = time.monotonic()
    assert len(client.versions("store", "log")) == entries
    took = time.monotonic() - began
    log, everything = (client.status(path) for path in ("store/log", ""))
    of_entries = log["kept_bytes"] / (entries * size)
    of_all = everything["kept_bytes"] / (entries * size + segments * SEGMENT_BYTES)
    files = (everything["kept_files"] + len(client.kept.hours())) * 24 / hours
    return f"| {size} | {of_entries:.3f} | {of_all:.3f} | {files:.0f} | {took:.2f} |"


if __name__ == "__main__":
    main()
