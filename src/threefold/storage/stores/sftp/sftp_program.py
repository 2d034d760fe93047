#!/usr/bin/python3 -IS
"""threefold-sftp: an SFTP server that never changes an object, and keeps the removed ones for a period.

sshd starts it as the forced command of a key. It needs Linux and Python 3.9 or newer, and no other package.
Whatever the key sends, these rules hold:

1. Only a new temporary file takes bytes. Only the session that has created it can give it a name, and only once.
2. An object is never changed, renamed or linked. Its time of modification is when it got its name.
3. A removed object is durable in the folder .kept before its name goes. Only beacons and probes are not kept.
4. What is kept expires after the period, on which two clocks must agree. Only a person on this server ends it earlier.
5. A path stays in the served folder, follows no link, and reaches no other hidden file than Threefold's own.
6. A listing is whole, or fails.

Read `Tree` for the paths, `Kept` for what is kept, and `Session` for the requests. The part that a key can reach ends
with `serve`; the commands for a person follow. docs/explanation/sftp.md describes them and the formats.
"""

from __future__ import annotations

import argparse
import errno
import fcntl
import hashlib
import itertools
import json
import mmap
import os
import pwd
import re
import resource
import shlex
import shutil
import signal
import stat
import struct
import subprocess
import sys
import threading
import time
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import datetime, timezone
from fnmatch import fnmatchcase
from functools import lru_cache
from glob import glob
from typing import Any, NamedTuple, NoReturn

if sys.version_info < (3, 9):  # noqa: UP036 - it is copied to servers of any age
    sys.exit("error: threefold-sftp needs Python 3.9 or newer\nhint: install one, and run this file with it")

VERSION = 2  # `threefold check` asks for an update of a copy with a lower one

OWN = ".threefold"  # a store's folder for its marker and for new temporary files
MARKER = (OWN, "marker")
TEMPORARY = ".tmp-"
NOT_KEPT = ("beacons", "probe")
JOINED = ".joined"
LARGE_FILE = re.compile(r"\.[0-9a-f]{24}")  # the name of a kept object that is not joined

MAX_REQUEST_BYTES = 256 << 10
MAX_READ_BYTES = 256 << 10
MAX_JOINED_BYTES = 512 << 10  # a larger object stays a file of its own
MAX_MEMORY_BYTES = 256 << 20
MAX_PATH_BYTES = 1024
MAX_DEPTH = 32
MAX_HANDLES = 900
MAX_BATCH = 500  # the removals that share their syncs, and the entries of one part of a listing
MAX_COUNTED_HOURS = 2400
STATE_BYTES = 64 << 10
WORKERS = 16
EXPIRY_INTERVAL_S = 600

# Times and durations are in nanoseconds, unless their name ends with _s.
SECOND = 10**9
HOUR = 3600 * SECOND
NEVER = 2**64
MAX_COUNTING = SECOND  # for the kept bytes in a status; a client gives up a silent server
MAX_DRIFT = 60 * SECOND  # of the wall clock from the monotonic one; more is a jump
ERAS = 1000  # a stamp has its era in place of the nanoseconds

Parts = tuple[str, ...]  # a path below the served folder
Listed = tuple[Parts, str, int, int, Any]  # a version's path, place, size, and times of arrival and removal


def deny(reason: str) -> NoReturn:
    raise PermissionError(errno.EACCES, reason)


@contextmanager
def opened(path: str, flags: int = os.O_RDONLY, folder: int | None = None) -> Iterator[int]:
    """Open a file or a folder, but no link. A FIFO does not block."""
    fd = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o666, dir_fd=folder)
    try:
        yield fd
    finally:
        os.close(fd)


@contextmanager
def locked(folder: str) -> Iterator[None]:
    """Exclude all other threads and sessions that lock this folder. That also works on a full or read-only disk."""
    with opened(folder) as fd:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield


def write_at(fd: int, data: bytes, offset: int) -> None:
    while data:
        written = os.pwrite(fd, data, offset)
        data = data[written:]
        offset += written


def sync_folders(deepest: str, top: str) -> None:
    """Make the names durable in a folder, and in those above it up to ``top``."""
    with opened(deepest) as fd:
        os.fsync(fd)
    if deepest != top:
        sync_folders(os.path.dirname(deepest), top)


def file_type(path: str) -> int:
    """Return a type such as S_IFREG, or 0 if the path is absent. Unlike os.path, this raises any other failure."""
    with suppress(FileNotFoundError, NotADirectoryError):
        return stat.S_IFMT(os.lstat(path).st_mode)
    return 0


def entries(folder: str) -> Iterator[tuple[str, os.stat_result]]:
    """List a folder. Only entries that vanish are left out; any other failure is raised."""
    with suppress(FileNotFoundError, NotADirectoryError), os.scandir(folder) as found:
        for entry in found:
            with suppress(FileNotFoundError):
                yield entry.name, entry.stat(follow_symlinks=False)


def walk(folder: str, above: Parts = ()) -> Iterator[tuple[Parts, os.stat_result]]:
    """List all that is below a folder, each folder after its content. No link is followed."""
    for name, found in entries(folder):
        is_foreign = name == "lost+found" and not os.access(os.path.join(folder, name), os.R_OK)
        if stat.S_ISDIR(found.st_mode) and not is_foreign and (name == OWN or not name.startswith(".")):
            yield from walk(os.path.join(folder, name), (*above, name))
        yield (*above, name), found


def is_temporary(parts: Parts) -> bool:
    return bool(parts) and parts[-1].startswith(TEMPORARY)


def is_hidden(parts: Parts) -> bool:
    return any(name.startswith(".") for name in parts)


class Tree:
    """The served folder. A *store* in it is a folder with a marker. The key can write files only in a store."""

    def __init__(self, folder: str) -> None:
        self.root = os.path.realpath(folder)
        self._spellings = [tuple(filter(None, each.split("/"))) for each in (self.root, os.path.abspath(folder))]

    def path(self, parts: Parts) -> str:
        return os.path.join(self.root, *parts)

    def resolve(self, text: str, *, may_be_link: bool = False) -> Parts:
        """Check a client's path against rule 5. No request makes a link or moves a folder, so the result lasts."""
        parts = tuple(name for name in text.split("/") if name not in ("", "."))
        if not text.isprintable() or len(text.encode()) > MAX_PATH_BYTES or len(parts) > MAX_DEPTH:
            deny("invalid path")
        if text.startswith("/"):
            depths = [len(root) for root in self._spellings if parts[: len(root)] == root]
            if not depths:
                deny(f"threefold-sftp serves only {self.root}")
            parts = parts[depths[0] :]

        folders = parts[:-1] if is_temporary(parts) or parts[-2:] == MARKER else parts
        if is_hidden(folders[:-1] if folders[-1:] == (OWN,) else folders):
            deny("threefold-sftp serves no name that begins with a dot")
        for depth in range(1, len(parts) + (0 if may_be_link else 1)):
            if file_type(self.path(parts[:depth])) == stat.S_IFLNK:
                deny("threefold-sftp follows no symbolic link")
        return parts

    def is_store(self, parts: Parts) -> bool:
        return bool(file_type(self.path(parts + MARKER)))

    def keys_of(self, parts: Parts) -> list[Parts]:
        """Return the path as each store above it sees it."""
        return [parts[depth:] for depth in range(len(parts)) if self.is_store(parts[:depth])]

    def is_replaceable(self, parts: Parts) -> bool:
        """Decide whether a path is a beacon or a probe. All markers must agree, so a further one exposes no object."""
        keys = self.keys_of(parts)
        return bool(keys) and not is_hidden(parts) and all(len(key) > 1 and key[0] in NOT_KEPT for key in keys)

    def stores(self, parts: Parts = ()) -> Iterator[Parts]:
        """Find the stores in and below a folder."""
        if self.is_store(parts):
            yield parts
            return
        for name, found in entries(self.path(parts)):
            below = (*parts, name)
            if stat.S_ISDIR(found.st_mode) and not is_hidden(below) and os.access(self.path(below), os.R_OK):
                yield from self.stores(below)

    def is_on_its_disk(self, parts: Parts) -> bool:
        """Decide whether a file in this folder can be linked into .kept."""
        return os.stat(self.path(parts)).st_dev == os.stat(self.root).st_dev


class Removed(NamedTuple):
    """A kept object. Its bytes are in the joined file, unless ``file`` names another one in its folder."""

    name: str
    arrived: int
    size: int
    file: str


class Frame(NamedTuple):
    """The header of the objects that were removed together. Their bytes follow it, and then their index."""

    secret: bytes
    removed: int
    first_arrived: int
    last_arrived: int  # `free` lowers it to give up the later objects
    body_bytes: int
    index_bytes: int  # 0 in a gap that `free` has left


class Joined:
    """The open file with the objects that one folder has lost in one hour: a header, and then frames.

    The header has the end of the last frame and the newest time of removal. It is written after that frame is durable.
    So a power cut leaves no torn frame before the end, and a reader needs no lock.

    A client chooses the bytes of its objects, and the offset of a read. So each frame repeats the header's random
    secret, which no reply contains, and no object passes for a frame.
    """

    HEADER = struct.Struct(">16s2Q32x")
    FRAME = struct.Struct(">16s5Q")
    ALIGNMENT = HEADER.size  # of frames: a power cut cannot tear a write within one sector

    def __init__(self, fd: int) -> None:
        self.fd = fd
        secret, end, self.newest = self.HEADER.unpack(os.pread(fd, self.HEADER.size, 0).ljust(self.HEADER.size, b"\0"))
        self.secret: bytes = secret if end else os.urandom(16)
        self.end: int = max(end, self.HEADER.size)

    def frames(self, at: int = HEADER.size) -> Iterator[tuple[int, Frame]]:
        """Yield each frame with its offset."""
        while at < self.end:
            frame = Frame(*self.FRAME.unpack(os.pread(self.fd, self.FRAME.size, at)))
            following = at + self.FRAME.size + frame.body_bytes + frame.index_bytes
            if frame.secret != self.secret or following > self.end:
                raise OSError(errno.EIO, "a file of kept objects is damaged")
            yield at, frame
            at = following

    def index(self, at: int, frame: Frame) -> dict[str, tuple[Removed, int]]:
        """Return the objects of a frame by name, each with the offset of its bytes."""
        if not frame.index_bytes:
            return {}
        start = at + self.FRAME.size
        return self._decode(os.pread(self.fd, frame.index_bytes, start + frame.body_bytes), start, frame.last_arrived)

    @staticmethod
    @lru_cache(maxsize=64)
    def _decode(index: bytes, offset: int, last_arrived: int) -> dict[str, tuple[Removed, int]]:
        found = {}
        for each in map(Removed._make, json.loads(zlib.decompress(index))):
            if each.file and not LARGE_FILE.fullmatch(each.file):
                raise OSError(errno.EIO, "a file of kept objects is damaged")
            if each.arrived <= last_arrived:
                found[each.name] = each, offset
            offset += 0 if each.file else each.size
        return found

    def append(self, removed: int, objects: Iterable[tuple[Removed, bytes]]) -> None:
        """Write a frame. It counts only after `commit`."""
        start = at = self.end + self.FRAME.size
        rows = []
        for each, body in objects:
            write_at(self.fd, body, at)
            at += len(body)
            rows.append(each)
        if rows:
            index = zlib.compress(json.dumps(rows).encode())
            index += bytes(-(at + len(index)) % self.ALIGNMENT)
            arrivals = [max(0, each.arrived) for each in rows]
            frame = Frame(self.secret, removed, min(arrivals), max(arrivals), at - start, len(index))
            write_at(self.fd, index, at)
            write_at(self.fd, self.FRAME.pack(*frame), self.end)
            self.end = at + len(index)
            self.newest = max(self.newest, removed)

    def commit(self) -> None:
        os.fsync(self.fd)
        write_at(self.fd, self.HEADER.pack(self.secret, self.end, self.newest), 0)
        os.fsync(self.fd)


class Dates:
    """Corrects the stamps that a wrong clock has made, when they are read. No file changes, so no guess is final.

    Each time that the clock is set back, a new *era* begins. A stamp names its era, and the state has each era's start
    as ``elapsed``, which no jump affects. So what a clock has dated a month ahead counts from that clock's correction.
    """

    def __init__(self, state: dict[str, Any], client_now: int = 0) -> None:
        """Go by the later of the two machines' clocks: one that is behind would date everything too early."""
        self._origin: int = max(state["now"], client_now) - state["elapsed"]
        self.set_backs = [self._latest(each) for each in state["set_backs"]]
        begins = self._latest(state["begins"])
        expired = [state["since"], *(each for each in self.set_backs if each < begins)]  # see `removal`
        self.complete_since: int = min(max(expired), begins)

    @staticmethod
    def stamp(state: dict[str, Any]) -> int:
        """Return the present time, with its era."""
        return time.time_ns() // ERAS * ERAS + 1 + len(state["set_backs"])

    def _latest(self, elapsed: int) -> int:
        """Return the latest time at which ``elapsed`` had this value. It is exact unless the server was off since."""
        return self._origin + elapsed

    def arrival(self, stamp: int) -> int:
        era = stamp % ERAS - 1
        return min(stamp, self.set_backs[era]) if 0 <= era < len(self.set_backs) else stamp

    def removal(self, stamp: int) -> int:
        """Also keep a removal from preceding its era, because a view would then lack the object too early."""
        era = stamp % ERAS - 1
        return max(self.arrival(stamp), self.set_backs[era - 1] if 0 < era <= len(self.set_backs) else 0)


class Kept:
    """The folder .kept. An object that is removed from a/b in hour 7 is in .kept/7/a/b, whatever the markers say.

    The hours are those of ``elapsed`` in the state. That advances by the lesser of what the wall clock and the
    monotonic clock show, so neither can end the period early. The time in which the server is off does not count.
    """

    def __init__(self, tree: Tree, period: int) -> None:
        self.tree = tree
        self.period = period
        self.folder = tree.path((".kept",))
        self._seen: dict[str, Any] = {}  # see `recent_state`

    def path(self, hour: int, parts: Parts = ()) -> str:
        return os.path.join(self.folder, str(hour), *parts)

    def hours(self) -> list[int]:
        with suppress(FileNotFoundError):
            return sorted(int(name) for name in os.listdir(self.folder) if name.isdecimal())
        return []

    def state(self) -> dict[str, Any]:
        """Return the newer whole one of the state's two copies, or a new state, with its clocks advanced to now."""
        with open("/proc/sys/kernel/random/boot_id") as file:
            clocks: dict[str, Any] = {"boot": file.read(), "monotonic": time.monotonic_ns(), "now": time.time_ns()}
        copies = []
        for slot in (0, 1):
            with suppress(FileNotFoundError, zlib.error), opened(f"{self.folder}/state-{slot}") as fd:
                copies.append(json.loads(zlib.decompress(os.read(fd, 4 * STATE_BYTES))))
        if not copies:
            elapsed = (max(self.hours(), default=-1) + 1) * HOUR
            new = {"saves": 0, "elapsed": elapsed, "begins": elapsed, "since": clocks["now"], "held": False}
            copies.append({**clocks, **new, "counts": {}})

        saved = max(copies, key=lambda each: each["saves"])
        running = clocks["monotonic"] - (saved["monotonic"] if saved["boot"] == clocks["boot"] else 0)
        jump = clocks["now"] - saved["now"] - running
        elapsed = saved["elapsed"] + max(0, running + min(0, jump))
        state = {"set_backs": [], **saved, **clocks, "elapsed": elapsed, "has_jumped": abs(jump) > MAX_DRIFT}
        if jump < -MAX_DRIFT and len(state["set_backs"]) < ERAS - 2:
            state["set_backs"].append(elapsed)
        if "begins" not in state:  # version 1 has only dated it, perhaps by a wrong clock
            state["begins"] = min(self.hours(), default=elapsed // HOUR) * HOUR
        return state

    def recent_state(self) -> dict[str, Any]:
        """Return a state of the last minute by both clocks. A jump is saved, so that its correction is noticed."""
        seen = self._seen
        if not seen or max(abs(time.time_ns() - seen["now"]), time.monotonic_ns() - seen["monotonic"]) > MAX_DRIFT:
            seen = self._seen = self.state()
            if seen["has_jumped"]:
                with suppress(OSError), self.lock() as state:
                    self.save(state)
        return seen

    @contextmanager
    def lock(self) -> Iterator[dict[str, Any]]:
        """Exclude other changes of what is kept, and provide the state."""
        with suppress(FileExistsError):
            os.mkdir(self.folder, 0o700)
        with locked(self.folder):
            yield self.state()

    def save(self, state: dict[str, Any]) -> None:
        """Overwrite the older copy of the state. It has a fixed size, so this works on a full disk."""
        state["saves"] += 1
        state["counts"] = dict(list(state["counts"].items())[-MAX_COUNTED_HOURS:])
        with opened(f"{self.folder}/state-{state['saves'] % 2}", os.O_WRONLY | os.O_CREAT) as fd:
            write_at(fd, zlib.compress(json.dumps(state).encode()).ljust(STATE_BYTES, b"\0"), 0)
            os.fsync(fd)
        if state["saves"] == 1:
            self.save(state)
            sync_folders(self.folder, self.tree.root)

    @staticmethod
    def _counts(state: dict[str, Any]) -> dict[str, int]:
        """Return the counters of the wall clock's present hour."""
        counts: dict[str, dict[str, int]] = state["counts"]
        return counts.setdefault(str(state["now"] // HOUR * HOUR), {"removed": 0, "refused": 0})

    def count_refusal(self) -> None:
        with suppress(OSError), self.lock() as state:
            counts = self._counts(state)
            counts["refused"] += 1
            counts.setdefault("first_refusal", state["now"])
            self.save(state)

    def remove(self, folder: Parts, names: Iterable[str]) -> None:
        """Keep these objects of one folder durably, and only then remove their names (rule 3)."""
        with self.lock() as state:
            target = self.path(state["elapsed"] // HOUR, folder)
            sources = [self.tree.path((*folder, name)) for name in names]
            sources = [each for each in sources if file_type(each) == stat.S_IFREG]  # another session may be first
            unlinkable: dict[str, str] = {}
            os.makedirs(target, exist_ok=True)
            with opened(os.path.join(target, JOINED), os.O_RDWR | os.O_CREAT) as fd:
                joined = Joined(fd)
                try:
                    joined.append(Dates.stamp(state), (self._take(each, target, unlinkable) for each in sources))
                except OSError:
                    os.ftruncate(fd, joined.end)  # a full disk gets its room back
                    raise
                sync_folders(target, self.tree.root)
                joined.commit()
            self._counts(state)["removed"] += len(sources)
            self.save(state)

            for source in sources:
                if source in unlinkable:
                    os.rename(source, unlinkable[source])
                    sync_folders(target, target)
                else:
                    os.unlink(source)

    @staticmethod
    def _take(source: str, target: str, unlinkable: dict[str, str]) -> tuple[Removed, bytes]:
        """Read a small object, or link any other into ``target``. Another user's file may have to be moved there."""
        found = os.lstat(source)
        name = os.path.basename(source)
        if found.st_size <= MAX_JOINED_BYTES:
            with suppress(OSError), opened(source) as fd:
                body = os.read(fd, MAX_JOINED_BYTES)
                if len(body) == found.st_size:
                    return Removed(name, found.st_mtime_ns, found.st_size, ""), body
        file = "." + os.urandom(12).hex()
        try:
            os.link(source, os.path.join(target, file))
        except PermissionError:
            unlinkable[source] = os.path.join(target, file)
        return Removed(name, found.st_mtime_ns, found.st_size, file), b""

    def newest_removal(self, hour: int) -> int:
        newest = 0
        for parts, _ in walk(self.path(hour)):
            if parts[-1] == JOINED:
                with suppress(FileNotFoundError), opened(self.path(hour, parts)) as fd:
                    newest = max(newest, Joined(fd).newest)
        return newest

    def expire(self) -> None:
        """Drop the hours whose last moment is more than the period ago (rule 4)."""
        with self.lock() as state:
            due = [hour for hour in self.hours() if (hour + 1) * HOUR + self.period <= state["elapsed"]]
            self.save(state)
        if due and not state["held"]:
            self.drop(due)

    def drop(self, hours: list[int]) -> None:
        """Delete what was removed in these hours. The state first records that the history begins after them."""
        newest = max(map(self.newest_removal, hours), default=0)
        with self.lock() as state:
            state["since"] = max(state["since"], newest)
            state["begins"] = max(state["begins"], (max(hours, default=-1) + 1) * HOUR)
            self.save(state)
        for hour in hours:
            shutil.rmtree(self.path(hour), ignore_errors=True)  # another session may do the same

    def status(self, parts: Parts, counting: int = NEVER, client_now: int = 0) -> dict[str, Any]:
        """Describe the served folder. The kept bytes and files are those below ``parts`` that it counts in time."""
        state = self.state()
        disk = os.statvfs(self.tree.root)
        kept_bytes = kept_files = 0
        for _, found in itertools.chain.from_iterable(walk(self.path(hour, parts)) for hour in self.hours()):
            kept_bytes += found.st_blocks * 512
            kept_files += 1
            if time.monotonic_ns() - state["monotonic"] >= counting:
                break
        return {
            "version": VERSION,
            "period": self.period,
            "held": state["held"],
            "now": state["now"],
            "complete_since": Dates(state, client_now).complete_since,
            "kept_bytes": kept_bytes,
            "kept_files": kept_files,
            "free_bytes": disk.f_bavail * disk.f_frsize,
            "free_inodes": disk.f_favail if disk.f_files else None,
            "hours": state["counts"],
        }

    def history(self, store: Parts, folder: Parts, query: dict[str, Any]) -> Iterator[list[Any] | None]:
        """Yield [key, id, size, arrived, removed or None] for each version below a folder, and None for other work.

        Each file, folder and frame yields something, so that the client hears from the server during a long search.
        The live objects come first. An object is kept before its name goes, so a concurrent removal hides none.
        """
        marker = os.stat(self.tree.path(store + MARKER))
        before = self.state()
        after = str(query.get("after", ""))
        arrived_before = int(query.get("arrived_before", NEVER))
        removed_after = int(query.get("removed_after", 0))
        dates = Dates(before, int(query.get("now", 0)))

        for each in itertools.chain(self._live(folder), self._removed(folder, dates, arrived_before, removed_after)):
            if each is None:
                yield None
                continue
            parts, place, size, stamp, removed = each
            arrived = dates.arrival(stamp)
            key = parts[len(store) :]
            is_left_out = is_hidden(key) or key[0] in NOT_KEPT or "/".join(key) <= after or arrived >= arrived_before
            yield None if is_left_out else ["/".join(key), f"{stamp}/{place}", size, arrived, removed]

        if not os.path.samestat(marker, os.stat(self.tree.path(store + MARKER))):
            raise OSError(errno.EIO, "the disk was replaced during the listing")
        state = self.state()
        if before["saves"] and state["begins"] > before["begins"] and state["since"] > removed_after:
            raise OSError(errno.EAGAIN, "kept objects have expired during the listing")

    def _live(self, folder: Parts) -> Iterator[Listed | None]:
        for parts, found in walk(self.tree.path(folder), folder):
            if stat.S_ISLNK(found.st_mode) and os.path.isdir(self.tree.path(parts)):  # it may have objects
                deny("threefold-sftp follows no symbolic link")
            yield (parts, "0/0", found.st_size, found.st_mtime_ns, None) if stat.S_ISREG(found.st_mode) else None

    def _removed(self, folder: Parts, dates: Dates, arrived_before: int, removed_after: int) -> Iterator[Listed | None]:
        """List the kept objects. After a set-back of the clock, the stamps in a header rule out less."""
        last_set_back = max(dates.set_backs, default=0)
        for hour in self.hours():
            for parts, _ in walk(self.path(hour, folder), folder):
                yield None
                if parts[-1] != JOINED:
                    continue
                with suppress(FileNotFoundError), opened(self.path(hour, parts)) as fd:
                    joined = Joined(fd)
                    for at, frame in joined.frames() if max(joined.newest, last_set_back) >= removed_after else ():
                        yield None
                        removed = dates.removal(frame.removed)
                        if removed >= removed_after and (last_set_back or frame.first_arrived < arrived_before):
                            for each, _ in joined.index(at, frame).values():
                                yield (*parts[:-1], each.name), f"{hour}/{at}", each.size, each.arrived, removed

    def read(self, parts: Parts, version: str, start: int, length: int) -> bytes:
        """Read from a version. Its id has its stamp of arrival, and the hour and the offset at which to look first."""
        arrived, first_hour, first_at = map(int, version.split("/"))
        with suppress(FileNotFoundError, NotADirectoryError), opened(self.tree.path(parts)) as fd:
            found = os.fstat(fd)
            if stat.S_ISREG(found.st_mode) and found.st_mtime_ns == arrived:
                return os.pread(fd, length, start)

        def places() -> Iterator[tuple[int, int]]:
            if first_at:
                yield first_hour, first_at
            yield from ((hour, 0) for hour in reversed(self.hours()))

        for hour, offset in places():
            folder = self.path(hour, parts[:-1])
            with suppress(OSError, zlib.error, struct.error), opened(os.path.join(folder, JOINED)) as fd:
                joined = Joined(fd)
                for at, frame in itertools.islice(joined.frames(offset), 1) if offset else joined.frames():
                    if not frame.first_arrived <= max(0, arrived) <= frame.last_arrived:
                        continue
                    each, body_at = joined.index(at, frame).get(parts[-1], (None, 0))
                    if each and each.arrived == arrived and not each.file:
                        return os.pread(fd, max(0, min(length, each.size - start)), body_at + start)
                    if each and each.arrived == arrived:
                        with suppress(FileNotFoundError), opened(os.path.join(folder, each.file)) as own:
                            return os.pread(own, length, start)
        raise OSError(errno.EIO, "this version has expired, or is damaged")


# The types of packets and the results of SFTP version 3 (draft-ietf-secsh-filexfer-02).
INIT, OPEN, CLOSE, READ, WRITE, LSTAT, FSTAT, SETSTAT = 1, 3, 4, 5, 6, 7, 8, 9
OPENDIR, READDIR, REMOVE, MKDIR, RMDIR, REALPATH, STAT, RENAME = 11, 12, 13, 14, 15, 16, 17, 18
STATUS, HANDLE, DATA, NAME, ATTRS, EXTENDED, EXTENDED_REPLY = 101, 102, 103, 104, 105, 200, 201
OK, EOF, NO_SUCH_FILE, PERMISSION_DENIED, FAILURE, BAD_MESSAGE = range(6)
FOR_READING = 0x01
FOR_NEW_FILE = 0x02 | 0x08 | 0x20  # write, create, exclusive

Reply = tuple[int, bytes]  # a type and its fields


def string(value: bytes) -> bytes:
    return struct.pack(">I", len(value)) + value


def status_reply(code: int, message: str = "") -> Reply:
    return STATUS, struct.pack(">I", code) + string(message.encode(errors="replace")) + string(b"")


def attributes(found: os.stat_result) -> bytes:
    modified = int(found.st_mtime) % 2**32
    return struct.pack(">IQ5I", 0x0F, found.st_size, found.st_uid, found.st_gid, found.st_mode, modified, modified)


def names_reply(listed: list[tuple[str, os.stat_result]]) -> Reply:
    rows = (2 * string(name.encode(errors="surrogateescape")) + attributes(found) for name, found in listed)
    return NAME, struct.pack(">I", len(listed)) + b"".join(rows)


class Request:
    """Reads the fields of a packet one after the other. Raises ValueError if one is invalid."""

    def __init__(self, packet: bytes) -> None:
        self._packet = packet
        self._at = 0
        self.kind = self.number(1)
        self.id = self.number()

    def _take(self, size: int) -> bytes:
        if self._at + size > len(self._packet):
            raise ValueError("the request is too short")
        self._at += size
        return self._packet[self._at - size : self._at]

    def number(self, size: int = 4) -> int:
        return int.from_bytes(self._take(size), "big")

    def string(self) -> bytes:
        return self._take(self.number())

    def text(self) -> str:
        return self.string().decode()


def answer(step: Callable[..., Reply | None], *arguments: Any) -> Reply:
    """Perform a step, and turn its failure into a reply. None means success."""
    try:
        return step(*arguments) or status_reply(OK)
    except (FileNotFoundError, NotADirectoryError):
        return status_reply(NO_SUCH_FILE, "No such file")
    except OSError as error:
        return status_reply(PERMISSION_DENIED if isinstance(error, PermissionError) else FAILURE, str(error.strerror))
    except (ValueError, TypeError, LookupError, OverflowError, RecursionError, struct.error, zlib.error) as error:
        return status_reply(BAD_MESSAGE, f"invalid request or damaged file: {type(error).__name__}")


class Session:
    """The requests of one client. They are performed in order, except for those in ``parallel``.

    Each step that gives a name or frees one holds the lock of the served folder, which is held during a sync only after
    a jump of the clock. The name of an object that is kept goes under the lock of .kept instead.
    """

    def __init__(self, kept: Kept, send: Callable[[bytes], None]) -> None:
        self.kept = kept
        self.tree = kept.tree
        self.send = send
        self.files: dict[bytes, int] = {}
        self.writable: set[bytes] = set()  # the handles of the files that this session has created and not named
        self.listings: dict[bytes, Iterator[Any]] = {}
        self.workers = ThreadPoolExecutor(WORKERS)
        self._places = threading.Semaphore(2 * WORKERS)
        self._handles = itertools.count()
        self._durable: dict[tuple[int, int], int] = {}  # folders whose path is synced; open, so that no inode is reused
        self.steps: dict[int | str, Callable[[Request], Reply | None]] = {
            OPEN: self.open,
            CLOSE: self.close,
            READ: self.read,
            WRITE: self.write,
            LSTAT: self.stat,
            STAT: self.stat,
            FSTAT: lambda request: (ATTRS, attributes(os.fstat(self.files[request.string()]))),
            SETSTAT: lambda request: self.refuse(self.parts(request)),
            RENAME: lambda request: self.refuse(self.parts(request), self.parts(request)),
            OPENDIR: self.opendir,
            READDIR: self.readdir,
            MKDIR: self.mkdir,
            RMDIR: self.rmdir,
            REALPATH: lambda request: names_reply([(self.tree.path(self.parts(request)), os.stat(self.tree.root))]),
            "hardlink@openssh.com": lambda request: self.name_file(request, may_replace=False),
            "posix-rename@openssh.com": lambda request: self.name_file(request, may_replace=True),
            "fsync@openssh.com": lambda request: os.fsync(self.files[request.string()]),
            "statvfs@openssh.com": self.statvfs,
            "history@threefold": self.history,
            "next-versions@threefold": self.next_versions,
            "read-version@threefold": self.read_version,
        }
        self.parallel: dict[int | str, Callable[[Request], Reply | None]] = {
            "create@threefold": self.create,
            "digest@threefold": self.digest,
            "status@threefold": self.status,
        }

    def perform(self, requests: Iterable[Request]) -> None:
        """Answer the requests that have arrived together."""
        for is_removal, group in itertools.groupby(requests, key=lambda request: request.kind == REMOVE):
            while batch := list(itertools.islice(group, MAX_BATCH if is_removal else 1)):
                if is_removal:
                    self.remove(batch)
                elif reply := self._begin(batch[0]):
                    self._reply(batch[0], reply)

    def _begin(self, request: Request) -> Reply | None:
        """Perform a request, or give it to a worker, which then replies."""
        name: int | str = request.kind
        if request.kind == INIT:
            request.id = 3  # the reply has the protocol's version in this place
            offered = [each.encode() for each in (*self.steps, *self.parallel) if isinstance(each, str)]
            return INIT + 1, b"".join(string(each) + string(b"2" if b"statvfs" in each else b"1") for each in offered)
        if request.kind == EXTENDED:
            with suppress(ValueError):
                name = request.text()
        if name not in self.parallel:
            return answer(self.steps.get(name, lambda _: self.refuse()), request)

        def work() -> None:
            reply = status_reply(FAILURE, "internal error")
            try:
                reply = answer(self.parallel[name], request)
            finally:
                self._places.release()
                self._reply(request, reply)

        self._places.acquire()
        self.workers.submit(work)
        return None

    def _reply(self, request: Request, reply: Reply) -> None:
        self.send(string(struct.pack(">BI", reply[0], request.id) + reply[1]))

    def parts(self, request: Request) -> Parts:
        return self.tree.resolve(request.text())

    def refuse(self, *paths: Parts) -> NoReturn:
        """Deny a request. Threefold never tries to change an object, so such an attempt is counted."""
        for parts in paths:
            if os.path.isfile(self.tree.path(parts)) and not (is_temporary(parts) or self.tree.is_replaceable(parts)):
                self.kept.count_refusal()
                deny("threefold-sftp never changes an object")
        deny("threefold-sftp does not allow this request")

    def _new_handle(self) -> bytes:
        if len(self.files) + len(self.listings) >= MAX_HANDLES:
            raise OSError(errno.EMFILE, "too many open handles")
        return str(next(self._handles)).encode()

    def open(self, request: Request) -> Reply:
        """Open a file or a folder for reading, or create a temporary file or a marker."""
        parts = self.parts(request)
        flags = request.number()
        path = self.tree.path(parts)
        handle = self._new_handle()
        if flags == FOR_NEW_FILE and (is_temporary(parts) or parts[-2:] == MARKER):
            with locked(self.tree.root):
                self._check_place(parts)
                self.files[handle] = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666)
            self.writable.add(handle)
            return HANDLE, string(handle)

        # `threefold check` opens a beacon for writing to learn whether it is immutable. That handle takes no bytes.
        if flags != FOR_READING and not (self.tree.is_replaceable(parts) and os.access(path, os.W_OK)):
            self.refuse(parts)
        with opened(path) as fd:
            if stat.S_IFMT(os.fstat(fd).st_mode) not in (stat.S_IFREG, stat.S_IFDIR):
                deny("neither a file nor a folder")
            self.files[handle] = os.dup(fd)
        return HANDLE, string(handle)

    def _check_place(self, parts: Parts) -> None:
        """Require a store above a new file. A new marker instead must have no store above or below it."""
        if parts[-2:] != MARKER:
            if not self.tree.keys_of(parts):
                raise FileNotFoundError
        elif self.tree.keys_of(parts) or list(itertools.islice(self.tree.stores(parts[:-2]), 1)):
            deny("threefold-sftp allows no store inside another one")
        elif not self.tree.is_on_its_disk(parts[:-1]):
            deny("this folder is on another disk; install threefold-sftp with --folder")

    def close(self, request: Request) -> None:
        handle = request.string()
        self.writable.discard(handle)
        if self.listings.pop(handle, None) is None:
            os.close(self.files.pop(handle))

    def read(self, request: Request) -> Reply:
        fd = self.files[request.string()]
        start = request.number(8)
        data = os.pread(fd, min(request.number(), MAX_READ_BYTES), start)
        return (DATA, string(data)) if data else status_reply(EOF)

    def write(self, request: Request) -> None:
        handle = request.string()
        start = request.number(8)
        if handle not in self.writable or start > os.fstat(self.files[handle]).st_size:  # a hole would cost no room
            self.refuse()
        write_at(self.files[handle], request.string(), start)

    def stat(self, request: Request) -> Reply:
        text = request.text()
        path = self.tree.path(self.tree.resolve(text, may_be_link=request.kind == LSTAT))
        if text.endswith("/.") and not os.path.islink(path):  # the client tests its right to search the folder
            path += "/."
        return ATTRS, attributes(os.lstat(path))

    def statvfs(self, request: Request) -> Reply:
        disk = os.statvfs(self.tree.path(self.parts(request)))
        return EXTENDED_REPLY, struct.pack(">11Q", *disk[:8], 0, disk.f_flag & os.ST_RDONLY, disk.f_namemax)

    def _open_listing(self, listing: Iterator[Any]) -> Reply:
        handle = self._new_handle()
        self.listings[handle] = listing
        return HANDLE, string(handle)

    def _next_part(self, request: Request, size: int) -> list[Any]:
        """Continue a listing. After a failure its handle is gone, so that it never seems to end (rule 6)."""
        handle = request.string()
        listing = self.listings.pop(handle)
        part = list(itertools.islice(listing, size))
        self.listings[handle] = listing
        return part

    def opendir(self, request: Request) -> Reply:
        path = self.tree.path(self.parts(request))
        with opened(path, os.O_RDONLY | os.O_DIRECTORY) as fd:
            itself = os.fstat(fd)
        return self._open_listing(itertools.chain([(".", itself), ("..", itself)], entries(path)))

    def readdir(self, request: Request) -> Reply:
        part = self._next_part(request, MAX_BATCH)
        return names_reply(part) if part else status_reply(EOF)

    def mkdir(self, request: Request) -> None:
        parts = self.parts(request)
        if parts[-2:] == MARKER:
            self.refuse()
        with locked(self.tree.root):
            os.mkdir(self.tree.path(parts))

    def rmdir(self, request: Request) -> None:
        parts = self.parts(request)
        if not parts:
            self.refuse()
        with locked(self.tree.root):
            os.rmdir(self.tree.path(parts))

    def name_file(self, request: Request, *, may_replace: bool) -> None:
        """Move one of this session's temporary files. Any other name than a temporary one ends its writes (rule 1)."""
        source = self.parts(request)
        target = self.tree.resolve(request.text(), may_be_link=True)
        old = self.tree.path(source)
        new = self.tree.path(target)
        if not is_temporary(source) or (is_hidden(target) and not is_temporary(target)):
            self.refuse(source, target)
        with locked(self.tree.root):
            found = os.lstat(old)
            own = [each for each in self.writable if os.path.samestat(found, os.fstat(self.files[each]))]
            if not own:
                deny("only the session that writes a temporary file can name it")
            self._check_place(target)
            if not is_temporary(target):
                self.writable.remove(own[0])
                self._stamp(self.files[own[0]])
            if may_replace and (is_temporary(target) or self.tree.is_replaceable(target)):
                os.rename(old, new)
                return
            try:
                os.link(old, new)
                os.unlink(old)
                return
            except FileExistsError:
                if not may_replace:
                    raise
        self.refuse(target)

    def _stamp(self, fd: int) -> None:
        """Record the time of arrival (rule 2)."""
        now = Dates.stamp(self.kept.recent_state())
        os.utime(fd, ns=(now, now))

    def remove(self, requests: list[Request]) -> None:
        """Remove files. The objects of one folder are kept together, and so share their syncs."""
        objects: dict[Parts, dict[str, list[Request]]] = {}

        def begin(request: Request) -> Reply | None:
            parts = self.tree.resolve(request.text(), may_be_link=True)
            found = os.lstat(self.tree.path(parts))
            if is_temporary(parts) or self.tree.is_replaceable(parts):
                with locked(self.tree.root):
                    os.unlink(self.tree.path(parts))
            elif is_hidden(parts) or not stat.S_ISREG(found.st_mode) or not self.tree.keys_of(parts):
                self.refuse(parts)
            else:
                objects.setdefault(parts[:-1], {}).setdefault(parts[-1], []).append(request)
            return None

        def keep(folder: Parts, names: Iterable[str]) -> None:
            try:
                self.kept.remove(folder, names)
            except (FileNotFoundError, NotADirectoryError):  # the client would take that for success
                raise OSError(errno.EIO, "cannot keep the object") from None

        replies = {request: answer(begin, request) for request in requests}
        for folder, by_name in objects.items():
            replies.update(dict.fromkeys(itertools.chain(*by_name.values()), answer(keep, folder, by_name)))
        for request, reply in replies.items():
            self._reply(request, reply)

    def create(self, request: Request) -> Reply:
        """Create an object durably. Replies "created", "exists", or "not done" if it has certainly got no name."""
        store = self.parts(request)
        parts = self.tree.resolve("/".join((*store, request.text())))
        body = request.string()
        if is_hidden(parts) or parts == store:
            self.refuse(parts)
        path = self.tree.path(parts)
        marker = os.stat(self.tree.path(store + MARKER))
        temporary = self.tree.path((*store, OWN, TEMPORARY + os.urandom(12).hex()))
        try:
            result = self._link_new_file(temporary, body, path)
        except OSError:
            return EXTENDED_REPLY, string(b"not done")
        finally:
            with suppress(OSError):
                os.unlink(temporary)

        try:
            self._sync_path(os.path.dirname(path), self.tree.path(store))
        except (FileNotFoundError, NotADirectoryError):  # the client would take that for a missing marker
            raise OSError(errno.EIO, "the folder was removed") from None
        if not os.path.samestat(marker, os.stat(self.tree.path(store + MARKER))):
            raise OSError(errno.EIO, "the disk was replaced")
        return EXTENDED_REPLY, string(result)

    def _link_new_file(self, temporary: str, body: bytes, path: str) -> bytes:
        with opened(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as fd:
            write_at(fd, body, 0)
            os.fsync(fd)
            with locked(self.tree.root):
                if not os.path.samestat(os.fstat(fd), os.lstat(temporary)):
                    deny("another session has replaced the temporary file")
                if os.path.isfile(path):
                    return b"exists"
                if not os.path.isdir(os.path.dirname(path)):
                    os.makedirs(os.path.dirname(path))
                self._stamp(fd)
                os.link(temporary, path)
        return b"created"

    def _sync_path(self, folder: str, store: str) -> None:
        """Sync a folder, and the first time also those above it. They cannot be removed or moved while it exists."""
        with opened(folder) as fd:
            found = os.fstat(fd)
            if (found.st_dev, found.st_ino) in self._durable:
                os.fsync(fd)
                return
            sync_folders(folder, store)
            with locked(self.tree.root):
                if (found.st_dev, found.st_ino) not in self._durable:
                    self._durable[found.st_dev, found.st_ino] = os.dup(fd)
                if len(self._durable) > WORKERS:
                    os.close(self._durable.pop(next(iter(self._durable))))

    def digest(self, request: Request) -> Reply:
        """Reply with the SHA-256 of an object."""
        digest = hashlib.sha256()
        with opened(self.tree.path(self.parts(request))) as fd:
            if not stat.S_ISREG(os.fstat(fd).st_mode):
                deny("not a file")
            while chunk := os.read(fd, MAX_READ_BYTES):
                digest.update(chunk)
        return EXTENDED_REPLY, string(digest.digest())

    def status(self, request: Request) -> Reply:
        parts = self.parts(request)
        client_now = 0
        with suppress(ValueError):  # the field is optional
            client_now = request.number(8)
        status = self.kept.status(parts, MAX_COUNTING, client_now)
        # sshd sets this variable only if a forced command takes the place of what the client has asked for.
        status["forced"] = "SSH_ORIGINAL_COMMAND" in os.environ
        return EXTENDED_REPLY, string(json.dumps(status).encode())

    def history(self, request: Request) -> Reply:
        store = self.parts(request)
        folder = self.tree.resolve("/".join((*store, request.text())))
        os.stat(self.tree.path(store + MARKER))
        return self._open_listing(self.kept.history(store, folder, dict(json.loads(request.text()))))

    def next_versions(self, request: Request) -> Reply:
        part = self._next_part(request, MAX_BATCH)
        rows = json.dumps([each for each in part if each], ensure_ascii=False).encode(errors="replace")
        return (EXTENDED_REPLY, string(rows)) if part else status_reply(EOF)

    def read_version(self, request: Request) -> Reply:
        parts = self.parts(request)
        version = request.text()
        start = request.number(8)
        data = self.kept.read(parts, version, start, min(request.number(), MAX_READ_BYTES))
        return (DATA, string(data)) if data else status_reply(EOF)


def take_requests(received: bytearray) -> Iterator[Request]:
    """Remove the whole packets from the received bytes. An invalid length ends the program."""
    while len(received) >= 4:
        size = int.from_bytes(received[:4], "big")
        if not 5 <= size <= MAX_REQUEST_BYTES:
            sys.exit("threefold-sftp: invalid packet; this key may only use SFTP")
        if len(received) < 4 + size:
            return
        request = Request(bytes(received[4 : 4 + size]))
        del received[: 4 + size]
        yield request


def serve(kept: Kept) -> None:
    """Speak SFTP on stdin and stdout. Each session also ends what has expired, so no cron job is needed."""
    with suppress(ValueError):  # the limit may be lower already
        resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
    threading.stack_size(1 << 20)
    sending = threading.Lock()
    ended = threading.Event()

    def send(packet: bytes) -> None:
        with sending:
            while packet:
                packet = packet[os.write(1, packet) :]

    def expire() -> None:
        while True:
            with suppress(OSError):  # a read-only disk is still served
                kept.expire()
            if ended.wait(EXPIRY_INTERVAL_S):
                return

    with suppress(OSError), kept.lock() as state:
        if not state["saves"]:
            kept.save(state)
    session = Session(kept, send)
    threading.Thread(target=expire).start()
    received = bytearray()
    try:
        with suppress(ConnectionError):
            while data := os.read(0, MAX_REQUEST_BYTES):
                received += data
                session.perform(take_requests(received))
    finally:
        ended.set()


# The commands for a person. No request of a key reaches the code below.

PROGRAM = "/usr/local/bin/threefold-sftp"
LINK = "/usr/bin/threefold-sftp"  # Red Hat's sudo does not search /usr/local/bin
SETTINGS = "/etc/threefold-sftp"  # a file for each user, which outlasts any edit of authorized_keys
ADMINISTRATORS = {"sudo", "wheel", "admin"}
PUBLIC_KEY = re.compile(r'((?:"(?:\\.|[^"\\])*"|[^"\s])+\s+)??((?:ssh|ecdsa|sk)-\S+\s+AAAA[A-Za-z0-9+/]+=*(?:\s.*)?)')
NARROWING_OPTION = re.compile(r'(?:^|,)((?:from|expiry-time|principals)="[^"]*"|cert-authority)')
KEY_FILES = ("authorized_keys", "authorized_keys2")
HELD = "Nothing expires until you run: sudo threefold-sftp resume {}"

# The stores' clocks differ, so Threefold's view of a time includes the packs that have arrived a little later.
PACK_PREFIXES = ("packs/", "files/packs/")
LATE_PACKS = 15 * 60 * SECOND


def fail(message: str, hint: str = "") -> NoReturn:
    sys.exit(f"error: {message}\nhint: {hint}" if hint else f"error: {message}")


def duration(text: str) -> int:
    if not re.fullmatch(r"[1-9][0-9]{0,3}[dh]", text):
        fail(f"invalid period {text!r}", "give days or hours, such as 14d or 36h")
    return int(text[:-1]) * (24 if text[-1] == "d" else 1) * HOUR


def moment(text: str) -> int:
    with suppress(ValueError):
        parsed = datetime.fromisoformat(re.sub(r"(Z| UTC)$", "+00:00", text))
        if parsed.tzinfo:
            return round(parsed.timestamp() * 10**6) * 1000
    fail(f"invalid time {text!r}", "give it with its zone, such as 2027-01-04T13:30:00Z")


def shown(at: int) -> str:
    return f"{datetime.fromtimestamp(at // SECOND, timezone.utc):%Y-%m-%d %H:%M:%S} UTC"


def key_lines(user: pwd.struct_passwd) -> list[str]:
    """Return the lines of the user's authorized keys that have a key. A link is not followed."""
    lines = []
    for name in KEY_FILES:
        with suppress(OSError), opened(f"{user.pw_dir}/.ssh") as folder, opened(name, folder=folder) as fd:
            lines += os.read(fd, 1 << 20).decode(errors="replace").splitlines()
    return [line.strip() for line in lines if PUBLIC_KEY.fullmatch(line.strip()) and line.strip()[0] != "#"]


def installed_settings(user: pwd.struct_passwd) -> dict[str, str]:
    """Return ``keep`` and ``folder`` of the user's last installation, or nothing."""
    with suppress(FileNotFoundError), open(f"{SETTINGS}/{user.pw_name}.json") as file:
        return dict(json.load(file))
    return {}


def replace_file(folder: int, name: str, content: bytes, mode: int) -> None:
    """Replace a file by a new one. An attacker may have filled the disk, and the stolen key must go even then."""
    with suppress(FileNotFoundError):
        os.unlink(f".{name}.new", dir_fd=folder)
    try:
        with opened(f".{name}.new", os.O_WRONLY | os.O_CREAT | os.O_EXCL, folder) as fd:
            os.fchmod(fd, mode)
            write_at(fd, content, 0)
            os.fsync(fd)
    except OSError as error:
        if error.errno == errno.ENOSPC and overwrite_file(folder, name, content):
            return
        raise
    os.rename(f".{name}.new", name, src_dir_fd=folder, dst_dir_fd=folder)
    os.fsync(folder)


def overwrite_file(folder: int, name: str, content: bytes) -> bool:
    """Give a file of root this content, if it has it already or one block holds it. Returns whether it has it now."""
    with suppress(FileNotFoundError), opened(name, os.O_RDWR, folder) as fd:
        found = os.fstat(fd)
        is_same = os.read(fd, len(content) + 1) == content
        if (found.st_uid, found.st_nlink) == (0, 1) and (is_same or len(content) <= found.st_blksize):
            write_at(fd, content, 0)
            os.ftruncate(fd, len(content))
            os.fsync(fd)
            return True
    return False


def become(user: pwd.struct_passwd) -> None:
    """Give up root's rights permanently, so that a link which the user has planted leads nowhere else."""
    os.initgroups(user.pw_name, user.pw_gid)
    os.setgid(user.pw_gid)
    os.setuid(user.pw_uid)
    os.chdir("/")


def end_processes(user: pwd.struct_passwd) -> None:
    """End all processes of the user: an older session may have a shell, or an older version of this program."""
    if not (child := os.fork()):
        try:
            become(user)
            os.kill(-1, signal.SIGKILL)
        finally:
            os._exit(0)
    os.waitpid(child, 0)


def usable_python(user: pwd.struct_passwd, source: bytes) -> str:
    """Return a Python with which the user can run this program. The system's own comes first, as it gets updates."""
    as_user: dict[str, Any] = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": [], "cwd": "/"}
    for python in ("/usr/bin/python3", sys.executable):
        with suppress(OSError, subprocess.CalledProcessError):
            subprocess.run([python, "-IS", "-", "--version"], input=source, capture_output=True, check=True, **as_user)
            return python
    hint = "install one from the system's packages, and run this file with it"
    fail(f"{user.pw_name} can run no Python 3.9 or newer", hint)


def restrict_keys(user: pwd.struct_passwd, lines: list[str], keep: str, folder: str) -> None:
    """Install this file and its settings, and make it the forced command of these keys. All belongs to root."""
    with open(__file__, "rb") as file:
        source = file.read().partition(b"\n")[2]  # the first line names the Python
    python = usable_python(user, source)
    os.makedirs(SETTINGS, 0o755, exist_ok=True)
    with opened(SETTINGS) as settings:
        replace_file(settings, f"{user.pw_name}.json", json.dumps({"keep": keep, "folder": folder}).encode(), 0o644)
    with opened(os.path.realpath(os.path.dirname(PROGRAM))) as programs:
        replace_file(programs, os.path.basename(PROGRAM), f"#!{python} -IS\n".encode() + source, 0o755)
    with suppress(OSError):  # it exists, or /usr is read-only
        os.symlink(PROGRAM, LINK)
    command = shlex.join([python, "-IS", PROGRAM, "serve", "--keep", keep, "--folder", folder])
    restricted = ""
    for key in filter(None, map(PUBLIC_KEY.fullmatch, lines)):
        options = ["restrict", f'command="{command}"', *NARROWING_OPTION.findall(key[1] or "")]
        restricted += f"{','.join(options)} {key[2]}\n"

    with suppress(FileExistsError):
        os.mkdir(f"{user.pw_dir}/.ssh")
    with opened(f"{user.pw_dir}/.ssh", os.O_RDONLY | os.O_DIRECTORY) as ssh:
        os.fchown(ssh, 0, 0)
        os.fchmod(ssh, 0o755)
        replace_file(ssh, KEY_FILES[0], restricted.encode(), 0o644)
        with suppress(FileNotFoundError):
            os.unlink(KEY_FILES[1], dir_fd=ssh)
    if user.pw_shell != "/bin/sh":  # it runs the forced command, and reads no start-up file for that
        subprocess.run(["usermod", "--shell", "/bin/sh", user.pw_name], check=True)
    # Once the unused password or the account has expired, PAM refuses the keys too.
    subprocess.run(["chage", "--maxdays", "-1", "--expiredate", "-1", user.pw_name], check=False)


def output_of(*command: str) -> str:
    """Return what a command prints. That is nothing if it is not installed."""
    with suppress(FileNotFoundError):
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout
    return ""


def groups_of(user: pwd.struct_passwd) -> list[str]:
    return output_of("id", "-nG", user.pw_name).split()


class Sshd:
    """The settings that sshd has for a user who comes from another machine. sshd only prints them."""

    def __init__(self, user: pwd.struct_passwd) -> None:
        self.user = user
        self.settings: dict[str, list[str]] = {}  # empty if sshd does not tell
        client = f"user={user.pw_name},host=client.invalid,addr=192.0.2.1,laddr=192.0.2.2,lport=22"
        for name, *values in filter(None, map(str.split, output_of("sshd", "-T", "-C", client).splitlines())):
            self.settings.setdefault(name, []).extend(values)

    def _values(self, name: str) -> list[str]:
        return [each for each in self.settings.get(name.lower(), []) if each != "none"]

    def _key_files(self) -> set[str]:
        tokens = {"%h": self.user.pw_dir, "%u": self.user.pw_name, "%U": str(self.user.pw_uid), "%%": "%"}
        paths = (re.sub("%[huU%]", lambda token: tokens[token[0]], each) for each in self._values("AuthorizedKeysFile"))
        return {os.path.realpath(os.path.join(self.user.pw_dir, each)) for each in paths}

    def _own_file(self, name: str) -> str:
        return os.path.realpath(f"{self.user.pw_dir}/.ssh/{name}")

    def require_restriction(self) -> None:
        """Fail if a setting keeps sshd from starting this program for the user's keys."""
        causes = []
        if self._values("ForceCommand") and PROGRAM not in self._values("ForceCommand"):
            causes.append("ForceCommand")
        if self._values("ChrootDirectory"):
            causes.append("ChrootDirectory")
        if self.settings and self._own_file(KEY_FILES[0]) not in self._key_files():
            causes.append("AuthorizedKeysFile")
        if causes:
            message = f"sshd does not start threefold-sftp for {self.user.pw_name}, so nothing is kept"
            change = f"remove {' and '.join(causes)} for {self.user.pw_name}"
            fail(message, self._hint("|".join(causes), change) + "\n      then repeat this command")

    def warnings(self) -> Iterator[tuple[str, str]]:
        """Yield each setting that refuses the keys or admits others, with its hint."""
        name = self.user.pw_name
        if not self.settings:
            yield "it is unknown whether sshd applies this restriction", "see why sshd does not tell: sudo sshd -T"
        for setting in self._refusing():
            yield f"sshd refuses the keys of {name} because of {setting}", self._hint(setting, f"let it admit {name}")
        others = [each for each in ("AuthorizedKeysCommand", "TrustedUserCAKeys") if self._values(each)]
        if any(map(os.path.exists, self._key_files() - set(map(self._own_file, KEY_FILES)))):
            others.append("AuthorizedKeysFile")
        for setting in others:
            yield f"{setting} can admit other keys for {name}, which get a shell", self._hint(setting, f"exempt {name}")

    def _refusing(self) -> Iterator[str]:
        """Yield the settings that refuse the keys. A rule of the form USER@HOST is assumed to suit the site."""
        for kind, names in (("Users", [self.user.pw_name]), ("Groups", groups_of(self.user))):
            allowed = [each.partition("@")[0] if kind == "Users" else each for each in self._values(f"Allow{kind}")]
            if allowed and not any(itertools.starmap(fnmatchcase, itertools.product(names, allowed))):
                yield f"Allow{kind}"
            if any(itertools.starmap(fnmatchcase, itertools.product(names, self._values(f"Deny{kind}")))):
                yield f"Deny{kind}"
        if self._values("PubkeyAuthentication") == ["no"]:
            yield "PubkeyAuthentication"
        if {"any", "publickey"}.isdisjoint(self._values("AuthenticationMethods") or ["any"]):
            yield "AuthenticationMethods"

    @staticmethod
    def _hint(pattern: str, change: str) -> str:
        return f"{change}, and reload sshd\n      to find the place: sudo grep -RniE {shlex.quote(pattern)} /etc/ssh"


def is_administrator(user: pwd.struct_passwd) -> bool:
    """Decide whether a person needs this user's shell: it is the present login, or in a group that may become root."""
    with suppress(FileNotFoundError), open("/proc/self/loginuid") as file:
        if int(file.read()) == user.pw_uid:
            return True
    return user.pw_name == os.environ.get("SUDO_USER") or not ADMINISTRATORS.isdisjoint(groups_of(user))


def check_folder(user: pwd.struct_passwd, folder: str) -> None:
    """Check that the served folder can keep what its stores lose."""
    if not re.fullmatch(r"[\w /.,+=@-]+", folder):
        fail(f"the folder {folder!r} has a character that authorized_keys cannot hold")
    if not os.path.isdir(folder) or os.stat(folder).st_uid != user.pw_uid:
        hint = shlex.join(["sudo", "install", "-d", "-m", "700", "-o", user.pw_name, folder])
        fail(f"{folder} is not a folder of {user.pw_name}", hint)
    tree = Tree(folder)
    for store in tree.stores():
        if not tree.is_on_its_disk(store):
            fail(f"the store {tree.path(store)} is on another disk", "give a folder on that disk with --folder")


def install(given: argparse.Namespace) -> None:
    keys = [each.strip() for each in given.key]
    if not all(PUBLIC_KEY.fullmatch(each) and len(each.splitlines()) == 1 for each in keys):
        fail("invalid public key", "give each key as the one line of its .pub file: --key 'ssh-ed25519 AAAA...'")
    duration(given.keep or "14d")
    if keys and subprocess.run(["id", given.user], capture_output=True, check=False).returncode:
        subprocess.run(["useradd", "--create-home", "--shell", "/bin/sh", "--password", "*", given.user], check=True)
    user = account(given.user)
    if is_administrator(user):
        fail(f"{user.pw_name} administers this server, and would lose the shell", "give the store a user of its own")
    earlier = key_lines(user)
    if not keys + earlier:
        fail(f"{user.pw_name} has no key", "add --key 'ssh-ed25519 AAAA...'")
    if os.path.islink(f"{user.pw_dir}/.ssh"):
        fail(f"{user.pw_dir}/.ssh is a symbolic link", f"sudo rm {shlex.quote(user.pw_dir)}/.ssh")
    installed = installed_settings(user)
    keep = given.keep or installed.get("keep", "14d")
    folder = os.path.abspath(given.folder or installed.get("folder", user.pw_dir))

    check_folder(user, folder)
    sshd = Sshd(user)
    if not keys:  # a store that works stays as it is; a stolen key goes in any case
        sshd.require_restriction()
    restrict_keys(user, keys or earlier, keep, folder)
    end_processes(user)
    warnings = list(sshd.warnings())
    with open("/etc/shadow") as shadow:
        if any(re.match(rf"{re.escape(user.pw_name)}:[^!*]", line) for line in shadow):
            message = f"{user.pw_name} has a password, and a login by password gives a shell"
            warnings.append((message, f"sudo usermod --password '*' {user.pw_name}"))
    fingerprints = "".join(output_of("ssh-keygen", "-lf", each) for each in sorted(glob("/etc/ssh/ssh_host_*_key.pub")))

    become(user)
    kept = Kept(Tree(folder), duration(keep))
    with kept.lock() as state:
        state["held"] = state["held"] or given.hold
        kept.save(state)  # the history begins with the first state
    sshd.require_restriction()
    print(f"The keys of {user.pw_name} can now only use the stores in {folder}.")
    print(f"What they remove is kept for {keep}.")
    print(f"The fingerprints of this server, for `threefold init`:\n{fingerprints}", end="", flush=True)
    if state["held"]:
        print(HELD.format(user.pw_name), flush=True)
    for message, hint in warnings:
        print(f"warning: {message}\nhint: {hint}", file=sys.stderr)


def account(name: str) -> pwd.struct_passwd:
    try:
        user = pwd.getpwnam(name)
    except KeyError:
        fail(f"user {name} not found", f"sudo python3 threefold-sftp install {name} --key 'ssh-ed25519 AAAA...'")
    if user.pw_uid == 0:
        fail("root cannot be the user of a store", "give the store a user of its own, such as dr")
    return user


def print_status(kept: Kept) -> None:
    status = kept.status(())
    print(f"folder:   {kept.tree.root} (threefold-sftp version {VERSION})")
    print(f"stores:   {', '.join('/'.join(each) or '.' for each in sorted(kept.tree.stores())) or 'none yet'}")
    print(f"period:   {kept.period / HOUR / 24:g} days{'; the expiry is stopped' if status['held'] else ''}")
    print(f"history:  complete since {shown(status['complete_since'])}")
    print(f"kept:     {status['kept_bytes'] / 1e6:,.1f} MB in {status['kept_files']:,} files and folders")
    inodes = "" if status["free_inodes"] is None else f" and {status['free_inodes']:,} inodes"
    print(f"free:     {status['free_bytes'] / 1e6:,.1f} MB{inodes}")
    for hour, counts in list(status["hours"].items())[-24:]:
        print(f"removed:  {counts['removed']:,} objects in the hour from {shown(int(hour))}")
    for counts in status["hours"].values():
        if counts["refused"]:
            print(f"refused:  {counts['refused']:,} changes of objects from {shown(counts['first_refusal'])}")


def confirm(given: argparse.Namespace, consequence: str) -> None:
    print(consequence)
    if not given.yes and not (sys.stdin.isatty() and input("Delete them permanently? [y/N] ").lower() in ("y", "yes")):
        fail("nothing was deleted", "add --yes to delete without a question")


def free_older(kept: Kept, given: argparse.Namespace) -> None:
    limit = time.time_ns() - duration(given.older_than)
    state = kept.state()
    present = state["elapsed"] // HOUR  # sessions may still add to it
    dates = Dates(state)
    hours = [hour for hour in kept.hours() if hour < present and dates.removal(kept.newest_removal(hour)) < limit]
    size = sum(found.st_size for hour in hours for _, found in walk(kept.path(hour)))
    confirm(given, f"{size / 1e6:,.1f} MB were removed before {shown(limit)}.\nNo earlier time can be recovered then.")
    kept.drop(hours)


class Cut:
    """What `free --arrived-after` deletes from the stores in one folder."""

    def __init__(self, kept: Kept, given: argparse.Namespace) -> None:
        self.kept = kept
        self.given = given
        self.after = moment(given.arrived_after)
        self.dates = Dates(kept.state(), self.after)
        self.scope = kept.tree.resolve(given.store or "")
        self.is_new: dict[Parts, bool] = {}  # for each store
        for store in [] if kept.tree.keys_of(self.scope) else sorted(kept.tree.stores(self.scope)):
            self.is_new[store] = self._arrival(os.stat(kept.tree.path(store + MARKER))) > self.after

    def _arrival(self, found: os.stat_result) -> int:
        return self.dates.arrival(found.st_mtime_ns)

    def _entries(self) -> Iterator[tuple[str, Parts | None, int, os.stat_result]]:
        """Yield the path of each live or kept file and folder, its store, and the last time of arrival that stays."""
        for top in (self.kept.tree.root, *map(self.kept.path, self.kept.hours())):
            for parts, found in walk(os.path.join(top, *self.scope), self.scope):
                is_ours = top != self.kept.tree.root or parts[-1] == OWN or is_temporary(parts) or parts[-1][0] != "."
                if is_ours:
                    store = next((parts[:depth] for depth in range(len(parts)) if parts[:depth] in self.is_new), None)
                    yield os.path.join(top, *parts), store, self._limit(store, parts), found

    def _limit(self, store: Parts | None, parts: Parts) -> int:
        if store is None:
            return NEVER
        if self.is_new[store]:
            return self.after if self.given.with_new_stores else NEVER
        is_pack = "/".join(parts[len(store) :]).startswith(PACK_PREFIXES) and not is_temporary(parts)
        return self.after + LATE_PACKS if is_pack and not self.given.with_late_packs else self.after

    def show(self) -> None:
        """Print what goes from each store, and what stays. Joined objects are left out of the sizes."""
        going: Counter[Parts | None] = Counter()
        spared: Counter[Parts | None] = Counter()
        for path, store, limit, found in self._entries():
            if stat.S_ISREG(found.st_mode) and self._arrival(found) > self.after and os.path.basename(path) != JOINED:
                tally = going if self._arrival(found) > limit else spared
                tally[store] += found.st_size
        for store, is_new in self.is_new.items():
            path = self.kept.tree.path(store)
            if is_new and not self.given.with_new_stores:
                print(f"{path}: a newer store, which stays with at least {spared[store] / 1e6:,.1f} MB")
                print("  --with-new-stores deletes it too.")
                continue
            print(f"{path}: {'the whole store, ' if is_new else ''}at least {going[store] / 1e6:,.1f} MB")
            if spared[store]:
                print(f"  {spared[store] / 1e6:,.1f} MB of packs from the next 15 minutes stay for a recovery.")
                print("  After the recovery, --with-late-packs deletes them too.")

    def perform(self) -> None:
        """Delete the objects and the empty folders. No step needs room, because the disk may be full."""
        for path, store, limit, found in self._entries():
            if store is not None and limit == NEVER:
                continue
            if stat.S_ISDIR(found.st_mode) and (store is not None or found.st_mtime_ns > self.after):
                with suppress(OSError):
                    os.rmdir(path)
            elif stat.S_ISREG(found.st_mode):
                with suppress(FileNotFoundError):
                    is_joined = os.path.basename(path) == JOINED
                    stays = cut_joined(path, limit, self.dates) if is_joined else self._arrival(found) <= limit
                    if not stays:
                        os.unlink(path)


def free_later(kept: Kept, given: argparse.Namespace) -> None:
    cut = Cut(kept, given)
    if not cut.is_new:
        fail(f"{kept.tree.path(cut.scope)} has no store", f"`sudo threefold-sftp status {given.user}` lists the stores")
    cut.show()
    confirm(given, f"These objects have arrived after {shown(cut.after)}.\nNo later time can be recovered then.")
    with kept.lock():
        cut.perform()


def cut_joined(path: str, limit: int, dates: Dates) -> bool:
    """Give up the objects that have arrived after ``limit``, and move no other. Returns whether any object stays."""
    with opened(path, os.O_RDWR) as fd:
        joined = Joined(fd)
        end = Joined.HEADER.size  # of the last frame that stays
        for at, frame in joined.frames():
            stamps = [each.arrived for each, _ in joined.index(at, frame).values()]
            staying = [max(0, each) for each in stamps if dates.arrival(each) <= limit]
            if not staying:
                continue
            if end < at:
                cut_frame(joined, end, Frame(joined.secret, 0, 0, 0, at - end - Joined.FRAME.size, 0))
            if frame.last_arrived >= limit:
                cut_frame(joined, at, frame._replace(last_arrived=max(limit, *staying)))
            end = at + Joined.FRAME.size + frame.body_bytes + frame.index_bytes
        if Joined.HEADER.size < end < os.fstat(fd).st_size:
            joined.end = end
            joined.commit()
            os.ftruncate(fd, end)
    return end > Joined.HEADER.size


def cut_frame(joined: Joined, at: int, frame: Frame) -> None:
    """Replace a frame's header durably. Then punch holes into its body, between the objects that it still has."""
    write_at(joined.fd, Joined.FRAME.pack(*frame), at)
    os.fsync(joined.fd)
    start = at + Joined.FRAME.size
    staying = [(offset, each.size) for each, offset in joined.index(at, frame).values() if not each.file]
    with mmap.mmap(joined.fd, 0) as view:
        for offset, size in (*staying, (start + frame.body_bytes, 0)):
            first_page = start + -start % mmap.PAGESIZE
            last_page = offset - offset % mmap.PAGESIZE
            if first_page < last_page:
                view.madvise(mmap.MADV_REMOVE, first_page, last_page - first_page)
            start = offset + size


def parser() -> argparse.ArgumentParser:
    top = argparse.ArgumentParser(prog="threefold-sftp", description="Keep what Threefold's key removes from a store.")
    top.add_argument("--version", action="version", version=f"threefold-sftp {VERSION}")
    commands = top.add_subparsers(dest="command", required=True, metavar="COMMAND")

    def command(name: str, purpose: str) -> argparse.ArgumentParser:
        added = commands.add_parser(name, help=purpose, description=purpose)
        added.add_argument("user", metavar="USER", help="the user of the store")
        return added

    each = command("install", "Make this file the only program of a user's keys, or update it.")
    each.add_argument("--key", action="append", default=[], help="a public key, which replaces the user's other keys")
    each.add_argument("--keep", metavar="PERIOD", help="how long removed objects stay (default: as before, or 14d)")
    each.add_argument("--folder", metavar="DIR", help="the folder to serve (default: as before, or the user's home)")
    each.add_argument("--hold", action="store_true", help="also stop the expiry, as the command hold does")
    command("status", "Show what is kept, and what was removed or refused.").add_argument("--json", action="store_true")
    command("hold", "Stop the expiry, for example after an attack.")
    command("resume", "Let kept objects expire again.")
    each = command("free", "Delete objects permanently, to make room.")
    which = each.add_mutually_exclusive_group(required=True)
    which.add_argument("--older-than", metavar="PERIOD", help="those that were removed longer ago, such as 7d")
    which.add_argument("--arrived-after", metavar="TIME", help="all that came later, such as 2027-01-04T13:30:00Z")
    each.add_argument("--store", metavar="DIR", help="limit --arrived-after to the stores in this folder")
    each.add_argument("--with-late-packs", action="store_true", help="also the packs of the 15 minutes after TIME")
    each.add_argument("--with-new-stores", action="store_true", help="also the stores that were created after TIME")
    each.add_argument("--yes", action="store_true", help="do not ask")
    each = commands.add_parser("serve", help="Speak SFTP on stdin and stdout. sshd runs this.")
    each.add_argument("--keep", metavar="PERIOD", default="14d")
    each.add_argument("--folder", metavar="DIR", default=os.path.expanduser("~"))
    return top


def maintain(given: argparse.Namespace) -> None:
    """Run a command on what is kept, with the rights of the store's user."""
    user = account(given.user)
    settings = installed_settings(user)
    if not settings:
        fail(f"threefold-sftp is not installed for {given.user}", f"sudo threefold-sftp install {given.user}")
    become(user)
    kept = Kept(Tree(settings["folder"]), duration(settings["keep"]))
    if given.command == "status" and given.json:
        print(json.dumps(kept.status(())))
    elif given.command == "status":
        print_status(kept)
    elif given.command == "free":
        if given.older_than and (given.store or given.with_late_packs or given.with_new_stores):
            fail("--store, --with-late-packs and --with-new-stores work only with --arrived-after")
        (free_older if given.older_than else free_later)(kept, given)
        print(f"Deleted. {shutil.disk_usage(kept.tree.root).free / 1e6:,.1f} MB are free.")
    else:
        with kept.lock() as state:
            state["held"] = given.command == "hold"
            kept.save(state)
        if state["held"]:
            print(HELD.format(given.user))
        else:
            print(f"Objects that were removed more than {settings['keep']} ago expire again.")


def main() -> None:
    given = parser().parse_args()
    try:
        if given.command == "serve":
            serve(Kept(Tree(given.folder), duration(given.keep)))
        elif os.geteuid():
            fail("this command needs root", "run it with sudo")
        else:
            os.environ["PATH"] = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
            (install if given.command == "install" else maintain)(given)
    except (OSError, subprocess.CalledProcessError) as error:
        fail(str(error))


if __name__ == "__main__":
    main()
