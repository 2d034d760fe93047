"""Runs the sessions of threefold-sftp in the test's own process, on a real folder."""

from __future__ import annotations

import json
import os
import queue
import time
from pathlib import Path
from typing import Any, Self

from tests.support.waiting import HANG_S
from threefold.storage.stores.sftp import packets
from threefold.storage.stores.sftp.packets import SftpReply, SftpRequest, Status
from threefold.storage.stores.sftp.sftp_program import HOUR, Kept, Session, Tree, take_requests

DAY_S = 24 * 3600


class ServerClock:
    """Takes the place of the module ``time`` in the program."""

    def __init__(self) -> None:
        self.wall = time.time_ns()
        self.running = 10**12

    def time_ns(self) -> int:
        self.wall += 1000
        return self.wall

    def monotonic_ns(self) -> int:
        return self.running

    def advance(self, seconds: float) -> None:
        self.wall += int(seconds * 1e9)
        self.running += int(seconds * 1e9)


def served_store(root: Path, store: str = "store") -> Kept:
    """Marks a store, and returns what a session of ``root`` needs. The period is 14 days."""
    (root / store / ".threefold").mkdir(parents=True, exist_ok=True)
    (root / store / ".threefold/marker").touch()
    return Kept(Tree(str(root)), 14 * 24 * HOUR)


class Client:
    """One session."""

    def __init__(self, kept: Kept) -> None:
        self.kept = kept
        self.replies: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self.session = Session(kept, self.replies.put)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.session.workers.shutdown()
        for fd in (*self.session.files.values(), *self.session._durable.values()):
            os.close(fd)

    def together(self, *requests: SftpRequest) -> list[SftpReply]:
        self.session.perform(take_requests(bytearray(b"".join(each.encode(n) for n, each in enumerate(requests)))))
        replies = sorted((self.replies.get(timeout=HANG_S) for _ in requests), key=lambda packet: packet[5:9])
        return [SftpReply(packet[4], packet[9:]) for packet in replies]

    def ask(self, request: SftpRequest) -> SftpReply:
        return self.together(request)[0]

    def must(self, request: SftpRequest) -> SftpReply:
        reply = self.ask(request)
        assert reply.ok, reply.message()
        return reply

    def status(self, path: str = "", now: int = 0) -> dict[str, Any]:
        return json.loads(self.must(packets.kept_status(path, now)).value())

    def versions(self, store: str, prefix: str = "", **query: int) -> list[list[Any]]:
        """Rows of key, id, size, time of arrival and time of removal."""
        handle = self.must(packets.open_history(store, prefix, json.dumps(query))).value()
        rows = []
        while (reply := self.ask(packets.next_versions(handle))).status != Status.EOF:
            assert reply.ok, reply.message()
            rows += json.loads(reply.value())
        self.must(packets.close(handle))
        return rows

    def contents(self, store: str = "store") -> set[tuple[str, bytes]]:
        """The key and the first bytes of each live and kept version."""
        found = set()
        for key, version, size, *_ in self.versions(store):
            read = packets.read_version(f"{store}/{key}", version, 0, 1000)
            found.add((key, self.must(read).value() if size else b""))
        return found
