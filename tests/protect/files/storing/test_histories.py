"""Seeded histories of a real folder and keeper, with crashes, overflows, lost stores, prunes and forks.

A recovery may follow damage that no commit has followed, and may leave files to come later. Timeline numbers repeat.

At the instant of each confirmation the stores are copied without one of them: the commit's files must be in that copy.
At the end, each kept commit of each history is recovered again.
"""

import asyncio
import random
import shutil
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from itertools import cycle

import pytest
from inotify_simple import Event, flags

from tests.support.sampling import sampled
from tests.support.storage.files import Keeping, memory_set, stored_contents, write_files
from tests.support.storage.memory import MemoryStore
from tests.support.waiting import next_poll
from threefold.kernel.errors import Fenced, NotFound
from threefold.protect.files.late_restore.record import PathMark, RecordWriter, State
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.storing.keeper import Keeper
from threefold.protect.files.watching.observer import ObservedPrimary, ProtectedSet
from threefold.storage.files import set_stores
from threefold.storage.files.choice import Horizon, Moment, RecoveryRecord
from threefold.storage.files.compaction import compact, settled_manifest, unneeded
from threefold.storage.files.file_version import time_of
from threefold.storage.files.journal_writer import fence
from threefold.storage.files.set_keys import RUNS
from threefold.storage.stores.store import Unknown


class UnreliableStore(MemoryStore):
    """Answers in a random order, sometimes loses the answer to a create, and can be ``away``."""

    away = False
    chance = random.Random(0)

    async def create(self, key, body):
        for _ in range(self.chance.choice((0, 3, 40))):
            await next_poll(0)
        if self.away:
            return Unknown("away")
        answer = await super().create(key, body)
        return Unknown("lost answer") if self.chance.random() < 0.05 else answer

    async def read(self, key, **options):
        return Unknown("away") if self.away else await super().read(key, **options)

    async def list(self, prefix, **options):
        return Unknown("away") if self.away else await super().list(prefix, **options)


class ConfirmsBeforeStored(Keeper):
    def _release(self, position, since=0.0):
        self.confirmed = position
        self._on_confirmed()


class ConfirmsBeforeReadingTheQueue(Keeper):
    def received(self):
        if self._scanned and not self._round and not self._observer.noticed:
            self._release(self._primary.position)
        super().received()


@dataclass
class Commit:
    moment: Moment
    files: dict[str, bytes]
    possible: set[bytes]  # the contents that its history has had, and will have on its own line
    earlier: set[bytes]  # those from before it


class History:
    def __init__(self, seed, root, keeper=Keeper):
        self.chance, self.root, self.keeper = random.Random(seed), root, keeper
        self.stores = memory_set(store=UnreliableStore)
        for store in self.stores.stores.values():
            store.chance = random.Random(self.chance.random())
        self.primary = ObservedPrimary(self.stores.clock, 0, 1, (), 1000)
        self.files, self.possible = {"keep": b"keep"}, {b"keep", b""}
        self.to_come = {}  # the files that a restore has yet to bring
        self.commits, self.ancestry = [], []
        self.awaited, self.survivors = 0, None
        write_files(root, self.files)
        self.start()

    def start(self):
        protected = ProtectedSet(self.stores.another(), FolderSource(self.root), str(self.root))
        self.running = Keeping(protected, self.primary, self.keeper, self.confirmed)

    def confirmed(self):
        if self.survivors is None and self.running.keeper.confirmed >= self.awaited:
            self.survivors = memory_set(store=UnreliableStore)
            for name, store in self.stores.stores.items():
                self.survivors.stores[name].objects = dict(store.objects)
            self.chance.choice(list(self.survivors.stores.values())).away = True

    async def run(self, steps):
        faults = [
            self.crash,
            self.overflow,
            self.lose_store,
            self.prune,
            self.fork,
            self.fence,
            self.recover,
            self.clone,
        ]
        try:
            for _ in range(steps):
                await self.commit()
                if self.chance.random() < 0.6:
                    await self.chance.choice(faults)()
        finally:
            await self.running.stop()
        for commit in self.commits:
            await self.lose_store()
            await self.check(self.stores, commit)

    def change(self):
        others = sorted(self.files.keys() - {"keep"})
        old = self.chance.choice(others) if others else None
        new = "/".join([*self.chance.choices("abc", k=self.chance.randrange(3)), f"{self.chance.randrange(6)}"])
        if new in self.to_come:
            return
        action = self.chance.choice(("write", "write", "copy", "move", "delete", "move folder")) if old else "write"
        if action in {"write", "copy"}:
            self.files[new] = self.files[old] if action == "copy" else self.chance.randbytes(8)
            self.possible.add(self.files[new])
            write_files(self.root, {new: self.files[new]})
        elif action == "move":
            (self.root / new).parent.mkdir(parents=True, exist_ok=True)
            (self.root / old).rename(self.root / new)
            self.files[new] = self.files.pop(old)
        elif action == "move folder":
            self.move_folder(*self.chance.sample("abc", 2))
        else:
            (self.root / old).unlink()
            del self.files[old]

    def move_folder(self, old, new):
        if not self.to_come and (self.root / old).exists() and not (self.root / new).exists():
            (self.root / old).rename(self.root / new)
            self.files = {new + path[1:] if path[0] == old else path: each for path, each in self.files.items()}

    async def commit(self):
        for _ in range(self.chance.randrange(4)):
            self.change()
            if self.chance.random() < 0.5:  # the WAL of another session
                self.running.send_wal()
                await self.pass_time()
        at, primary = time_of(self.primary.now_us()), self.primary
        self.awaited, self.survivors = primary.position + 100, None
        self.running.send_wal()
        if self.chance.random() < 0.15:
            await self.pass_time()
            await self.crash()
        while self.survivors is None:
            with suppress(Fenced, NotFound):  # after these, the agent starts another keeper
                await self.running.until(lambda: self.survivors, "confirmation")
            if self.running.task.done():
                await self.crash()
        moment = Moment(primary.part, primary.timeline, primary.forks, self.awaited, self.awaited, at, at)
        moment = replace(moment, recoveries=primary.recoveries)
        commit = Commit(moment, self.to_come | self.files, self.possible, set(self.possible))
        await self.check(self.survivors, replace(commit, moment=replace(moment, at=None)))
        self.commits.append(commit)
        self.ancestry.append(commit)
        # A step is longer than a slow history takes: a scan dates a file in a moved folder by its old ctime.
        primary.ahead_us += self.chance.choice((30, 200)) * 1_000_000

    async def pass_time(self):
        for _ in range(self.chance.randrange(30)):
            await next_poll(0)

    async def check(self, stores, commit):
        found = {}
        with suppress(NotFound):
            found = await stored_contents(stores, commit.moment)
        assert {path: found.get(path) for path in commit.files} == commit.files, "a confirmed file is lost"
        assert set(found.values()) <= commit.possible, "a file is from an abandoned history"
        return found

    async def crash(self):
        await self.running.stop()
        self.start()

    async def overflow(self):
        """The next events are lost."""
        if (watch := self.running.keeper._observer._watch) is None:
            return
        self.change()
        inotify = watch._inotify
        inotify.read(timeout=0)

        def read(timeout):
            del inotify.read
            return [Event(-1, flags.Q_OVERFLOW, 0, "")]

        inotify.read = read

    async def lose_store(self):
        lost = self.chance.choice([None, *self.stores.stores])
        for name, store in self.stores.stores.items():
            store.away = name == lost

    async def fence(self):
        with suppress(Fenced):  # a keeper that is starting
            await fence(self.stores.another())

    async def prune(self):
        oldest = self.chance.choice(self.ancestry[-6:])
        self.commits = self.commits[self.commits.index(oldest) :]
        self.ancestry = self.ancestry[self.ancestry.index(oldest) :]
        moments = [each.moment for each in self.commits]
        horizon = Horizon(oldest.moment.line, min(each.end for each in moments), oldest.moment.at - timedelta(0, 1))
        compaction = asyncio.create_task(compact(self.stores.another(), horizon, repack=True))
        await self.commit()
        await compaction
        if settled := await settled_manifest(self.stores.another()):
            for store in self.stores.stores.values():
                if not store.away:
                    await store.delete(sorted(unneeded(self.stores.name, *settled, store.objects)))

    async def fork(self):
        """A fail-over, or an earlier build's recovery to an earlier commit, which begins a new part."""
        await self.running.stop()
        target, old = self.chance.choice(self.ancestry[-4:]), self.primary
        part = old.part + (target is not self.ancestry[-1])
        self.ancestry = self.ancestry[: self.ancestry.index(target) + 1]
        self.files = await self.check(self.stores, target)
        self.possible = {*self.files.values(), *(target.earlier if part > old.part else self.possible)}
        self.to_come = {}
        shutil.rmtree(self.root)
        write_files(self.root, self.files)
        timeline = max(each.moment.timeline for each in self.commits) + 1
        forks = (*target.moment.forks, (target.moment.timeline, target.moment.end))
        self.primary = ObservedPrimary(old.clock, part, timeline, forks, target.moment.end + 50, old.ahead_us)
        self.primary.recoveries = target.moment.recoveries
        self.start()
        await self.commit()

    async def recover(self):
        """Files are damaged after the last commit. A recovery of an earlier moment brings only some files at first."""
        await self.crash()
        await self.commit()
        await self.running.idle()  # a new file that a scan finds would count as an extra one
        self.primary.ahead_us += 100_000_000
        for path in self.files:
            (self.root / path).write_bytes(b"damaged")
        write_files(self.root, {"ransom note": b"damaged"})
        await self.running.idle()
        await self.running.stop()
        target, old = self.chance.choice([self.ancestry[-1], *self.ancestry[-3:]]), self.primary
        part = old.part + (target is not self.ancestry[-1])
        self.ancestry = self.ancestry[: self.ancestry.index(target) + 1]
        given = await self.check(self.stores, target)
        self.possible = {*given.values(), *target.earlier}
        await self.restore_some(given)
        moment, timeline = target.moment, target.moment.timeline + 1
        forks = (*moment.forks, (moment.timeline, moment.end))
        server = old.clock.new_id()
        recovery = RecoveryRecord(server, timeline, time_of(old.now_us()), replace(moment, forks=(), recoveries=()))
        recoveries = (*moment.recoveries, recovery)
        without_agent = Moment(part, timeline, forks, recoveries=recoveries)
        assert await stored_contents(self.stores, without_agent) == given, "the new site has other files"
        self.primary = ObservedPrimary(old.clock, part, timeline, forks, moment.end + 50, old.ahead_us, recoveries)
        self.start()
        await self.commit()

    async def restore_some(self, given):
        self.to_come = {path: each for path, each in given.items() if path != "keep" and self.chance.random() < 0.5}
        self.files = {path: each for path, each in given.items() if path not in self.to_come}
        shutil.rmtree(self.root)
        write_files(self.root, self.files)
        with closing(RecordWriter(self.root)) as record:
            record.add(PathMark.PLACED.of(path.encode()) for path in self.files)
            record.save(State("data", await self.stores.newest(RUNS)))

    async def clone(self):
        """A clone leads a part of the log on the same timeline, and then production leads the next one."""
        self.files["keep"] = self.chance.randbytes(8)
        self.possible.add(self.files["keep"])
        write_files(self.root, {"keep": self.files["keep"]})
        await self.commit()
        await self.running.stop()
        production = self.root, self.files, self.possible, self.ancestry
        old, self.root = self.primary, self.root.with_name(f"clone-{self.primary.part}")
        shutil.copytree(production[0], self.root)
        self.files, self.possible, self.ancestry = dict(self.files), set(self.possible), []
        self.primary = replace(old, part=old.part + 1)
        self.start()
        for _ in range(3):
            await self.commit()
        await self.running.stop()
        self.root, self.files, self.possible, self.ancestry = production
        position = old.position + self.chance.choice((0, 1000))
        self.primary = replace(self.primary, part=old.part + 2, position=position)
        self.start()
        await self.commit()


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(set_stores, "_PAUSES_S", (0.001, 0.005))
    monkeypatch.setattr(set_stores, "_ABSENCE_GRACE_S", 0.002)
    monkeypatch.setattr("threefold.storage.vault.uploads._BACKOFF_SECONDS", (0.001, 0.005))
    monkeypatch.setattr("threefold.storage.vault.uploads.Uploads.finish", lambda self: self.settle())


@pytest.mark.parametrize("seed", sampled(range(500), quick=2, slow=7))
async def test_every_confirmed_commit_has_its_files(seed, tmp_path):
    await History(seed, tmp_path / "root").run(25)


@pytest.mark.parametrize("seed", sampled(range(500, 600), quick=0, slow=1))
async def test_every_confirmed_commit_has_its_files_while_third_copies_are_held_back(seed, tmp_path, monkeypatch):
    monkeypatch.setattr("threefold.storage.stores.copy_order.SMALL_BYTES", 0)
    monkeypatch.setattr("threefold.storage.line.uplink.Speed.is_slow_for", lambda *_: True)
    monkeypatch.setattr("threefold.storage.line.sharing.Line._commits_wait", lambda *_: next(is_full))
    monkeypatch.setattr("threefold.storage.line.sharing._MEASURE_INTERVAL_S", 0.001)
    monkeypatch.setattr("threefold.storage.vault.uploads._CLOSE_S", 0)
    is_full = cycle([True] * 60 + [False])
    await History(seed, tmp_path / "root").run(25)


async def test_every_confirmed_commit_has_its_files_with_fanotify(tmp_path, fanotify):
    await History(1, tmp_path / "root").run(25)


@pytest.mark.parametrize("keeper", [ConfirmsBeforeStored, ConfirmsBeforeReadingTheQueue])
async def test_an_agent_that_confirms_too_early_is_found(keeper, tmp_path):
    with pytest.raises(AssertionError, match="a confirmed file is lost"):
        await History(0, tmp_path / "root", keeper).run(25)
