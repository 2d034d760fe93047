"""An office whose uploads the real files agent stores, in a time that can jump. Rows and removals are only recorded."""

from __future__ import annotations

import gzip
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from random import Random

from tests.support.ransomware.samples import SAMPLES
from tests.support.storage.files import Keeping, memory_set, write_files
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.watching.observer import ObservedPrimary, ProtectedSet
from threefold.recover.attack.attack_traces import AttackEvidence
from threefold.recover.attack.log_evidence import Harm, RowDamage
from threefold.storage.files.file_version import time_of
from threefold.storage.files.set_stores import SetStores
from threefold.storage.stores.object_version import ObjectVersion

STORES = ("S1", "S2", "S3")
_OWN_OBJECTS = ("keys/", "documents/configuration/", "documents/successions/", "members/")


@dataclass(frozen=True)
class Save:
    at_us: int
    position: int


class Office:
    """``good`` has what each saved path must have after a recovery. ``made`` has all contents that people made."""

    def __init__(self, chance: Random, root: Path) -> None:
        self.chance, self.root = chance, root
        self.stores = memory_set()
        self.primary = ObservedPrimary(self.stores.clock, 0, 1, (), 1000)
        self.good: dict[str, bytes] = {}
        self.made: set[bytes] = set()
        self.saves: list[Save] = []
        self.row_changes: list[RowDamage] = []
        self.objects: dict[str, dict[str, list[ObjectVersion]]] = {name: {} for name in STORES}
        self._folders = chance.choice([[""], ["a/", "b/", "b/c/"], [f"{number:02x}/" for number in range(16)]])
        self._has_extensions = chance.random() < 0.6  # Odoo's names have none
        self._opaque_share = chance.choice([0, 0, 0.15])
        self._uploads = 0

    async def open(self, files: int) -> None:
        self.root.mkdir()
        for _ in range(files):
            self.write(*self.new_file())
        for key in ("keys/0", "epochs/1", "snapshots/1", "wal/1/1", "log/1/9"):
            self.add_object(key)
        self.began = self.now
        self._start_agent()
        await self.let_pass(7200)

    def _start_agent(self, **options) -> None:
        protected = ProtectedSet(self.stores.another(), FolderSource(self.root), str(self.root), **options)
        self.agent = Keeping(protected, self.primary)

    async def restart(self, **options) -> None:
        await self.agent.keeper.record_stop()
        await self.agent.stop()
        self._start_agent(**options)
        await self.agent.idle()

    @property
    def now(self) -> datetime:
        return time_of(self.primary.now_us())

    async def let_pass(self, seconds: float) -> None:
        await self.agent.idle()
        self.primary.ahead_us += int(seconds * 1e6)

    async def save(self) -> None:
        at_us = self.primary.now_us()
        self.saves.append(Save(at_us, (await self.agent.commit()).end))

    def new_file(self, kind: str = "") -> tuple[str, bytes]:
        self._uploads += 1
        is_opaque = not kind and self.chance.random() < self._opaque_share
        kind = kind or self.chance.choice(list(SAMPLES))
        content = self.chance.randbytes(self.chance.randint(500, 9000)) if is_opaque else SAMPLES[kind](self.chance)
        extension = f".{'bin' if is_opaque else kind}" if self._has_extensions else ""
        return (
            f"{self.chance.choice(self._folders)}{self._uploads:04}-{self.chance.getrandbits(24):06x}{extension}",
            content,
        )

    def write(self, name: str, content: bytes) -> None:
        write_files(self.root, {name: content})
        self.good[name] = content
        self.made.add(content)

    def delete(self, name: str) -> None:
        (self.root / name).unlink()
        del self.good[name]

    def move(self, name: str, to: str) -> None:
        (self.root / to).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).rename(self.root / to)
        self.good[to] = self.good.pop(name)

    async def upload(self, kind: str = "") -> str:
        name, content = self.new_file(kind)
        if self.chance.random() < 0.3:
            self.write(f"{name}.part", content)
            await self.agent.idle()
            self.move(f"{name}.part", name)
        else:
            self.write(name, content)
        await self.save()
        return name

    async def change_rows(self, harm: Harm, text: str) -> datetime:
        await self.save()
        self.row_changes.append(RowDamage(time_of(self.saves[-1].at_us), harm, text))
        return self.row_changes[-1].at

    def add_object(self, key: str) -> None:
        for each in self.objects.values():
            each[key] = [ObjectVersion(key, "1", self.now, 100)]

    def remove_objects(self, store: str) -> None:
        for key, versions in self.objects[store].items():
            versions.append(ObjectVersion(key, "marker", self.now, is_marker=True))

    def store_evidence(self) -> list[AttackEvidence]:
        return [AttackEvidence(name, list(map(tuple, each.values()))) for name, each in self.objects.items()]

    def copy_of_stores(self) -> SetStores:
        copy = memory_set()
        for name, store in self.stores.stores.items():
            copy.stores[name].objects = dict(store.objects)
        return copy

    # --- ordinary work ---

    async def work(self, steps: int) -> None:
        for _ in range(steps):
            await self.chance.choice([self.upload, self.upload, self.save, self._edit])()
            await self.let_pass(self.chance.choice([1, 20, 300]))

    async def own_work(self) -> str:
        """Does something that an administrator or an application does at times, and returns its name."""
        tasks = [self._move_all, self._recompress_all, self._clean_up, self._upload_archives, self._migrate]
        task = self.chance.choice([*tasks, self._administer, self._encrypt_one])
        await task()
        await self.save()
        await self.let_pass(self.chance.choice([30, 900]))
        return task.__name__.strip("_")

    async def _edit(self) -> None:
        letters = sorted(name for name, content in self.good.items() if content.startswith((b"offer ", b"the ")))
        for name in self.chance.sample(letters, min(len(letters), 3)):
            self.write(name, self.good[name] + b" and thanks")
        await self.save()

    async def _move_all(self) -> None:
        for name in sorted(self.good):
            self.move(name, f"v2/{name}")

    async def _recompress_all(self) -> None:
        ending = self.chance.choice(["", ".gz"])
        for name, content in sorted(self.good.items()):
            self.write(name + ending, gzip.compress(content, mtime=0))
            if ending:
                self.delete(name)

    async def _clean_up(self) -> None:
        for name in self.chance.sample(sorted(self.good), len(self.good) // 3):
            self.delete(name)
        await self.change_rows(Harm.EDITED, "public.sessions: 9,000 deleted")
        await self.let_pass(900)

    async def _upload_archives(self) -> None:
        for _ in range(25):
            await self.upload("zip")

    async def _migrate(self) -> None:
        await self.change_rows(Harm.EDITED, "public.customers: 2,000 updated")

    async def _administer(self) -> None:
        self.add_object(f"{self.chance.choice(_OWN_OBJECTS)}{len(self.saves) + 1}")

    async def _encrypt_one(self) -> None:
        """A person encrypts a confidential file, some days before anything else."""
        name = self.chance.choice(sorted(self.good))
        self.write(name, self.chance.randbytes(len(self.good[name]) + 90))
        await self.let_pass(3 * 86400)
