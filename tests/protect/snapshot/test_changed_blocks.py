"""Incremental files against a model of one relation file: long series, odd lengths, and invalid input."""

from __future__ import annotations

import random
import struct
from collections.abc import Iterable, Sequence
from dataclasses import replace
from hashlib import sha256

import google_crc32c
import pytest

from tests.support.sites.recovery import CLOCK, KEYRING
from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.postgres.replication.incremental_files import Relation, main_fork
from threefold.protect.snapshot.backup_manifest import ReceivedFile
from threefold.protect.snapshot.changed_blocks import ChangedBlocks, Item, ParentFiles
from threefold.protect.snapshot.parent import reusable_files
from threefold.protect.snapshot.tar import MemberEnd, MemberKind, TarMember
from threefold.storage.vault.chunker import CHUNK_BYTES
from threefold.storage.vault.manifest import File, Manifest, Summary, decode, encode
from threefold.storage.vault.pack import ChunkLocation
from threefold.storage.vault.patches import BLOCK_BYTES

PATH, INCREMENTAL = "base/5/77.1", "base/5/INCREMENTAL.77.1"
SEGMENT_BLOCKS = 512
EMPTY = bytes(BLOCK_BYTES)
SUMMARY = Summary("id", "label", 1, 18, 2**24, 1, Lsn(1), Lsn(2), CLOCK.now(), CLOCK.now(), 0, 0)


def incremental_file(min_length: int, numbers: Sequence[int], blocks: Iterable[bytes]) -> bytes:
    header = struct.pack(f"<{3 + len(numbers)}I", 0xD3AE1F0D, len(numbers), min_length, *numbers)
    return header.ljust(BLOCK_BYTES if numbers else 0, b"\0") + b"".join(blocks)


def items(path: str, data: bytes, step: int) -> list[Item]:
    parts = (memoryview(data)[at : at + step] for at in range(0, len(data), step))
    return [TarMember(path, MemberKind.FILE, 0o600, len(data), 0), *parts, MemberEnd.END]


class StoredFile:
    def __init__(self, data: bytes) -> None:
        self.chunks: dict[bytes, bytes] = {}
        self.manifest = self._store(items(PATH, data, CHUNK_BYTES))

    def change(self, data: bytes, *, shortest: int | None = None, step: int = 5) -> None:
        parent = ParentFiles({PATH: self.manifest.files[0]}, self.manifest.names, self.manifest.known(), SEGMENT_BLOCKS)
        changes = ChangedBlocks(parent, {} if shortest is None else {Relation(1663, 5, 77): SEGMENT_BLOCKS + shortest})
        manifest = changes.complete(self._store(changes.filter("", items(INCREMENTAL, data, step))))
        assert changes.received({}) == {INCREMENTAL: ReceivedFile(len(data), google_crc32c.value(data))}
        self.manifest = decode("id", encode(manifest, KEYRING, CLOCK.new_id()), KEYRING)

    def restored(self) -> bytes:
        (file,) = self.manifest.files
        chunks = [self.chunks[name] for name in self.manifest.names]
        data = bytearray().join(chunks[number].ljust(CHUNK_BYTES, b"?") for number in file.chunks)
        for patch in reversed(file.patches):
            for offset, run in patch.runs():
                data[offset : offset + run.stop - run.start] = chunks[patch.chunk][run]
        return bytes(data[: file.size])

    def _store(self, stream: Iterable[Item]) -> Manifest:
        files: list[File] = []
        names: list[bytes] = []
        for item in stream:
            if isinstance(item, TarMember):
                files.append(File(item.path, item.mode, item.size, 0, 0, ()))
            elif isinstance(item, memoryview):
                files[-1] = replace(files[-1], chunks=(*files[-1].chunks, len(names)))
                names.append(sha256(item).digest())
                self.chunks[names[-1]] = bytes(item)
        places = [ChunkLocation("pack", 0, 0, len(self.chunks[name])) for name in names]
        return Manifest(SUMMARY, tuple(files), (), names, places)


@pytest.mark.parametrize("seed", range(3))
def test_random_changes_truncations_and_extensions(seed: int) -> None:
    rng = random.Random(seed)
    blocks = [rng.randbytes(8) * 1024 for _ in range(300)]
    stored = StoredFile(b"".join(blocks))
    for _ in range(40):
        shortest = rng.choice([None, None, rng.randint(1, len(blocks)), min(128, len(blocks))])
        blocks = (blocks[:shortest] + [EMPTY] * rng.choice([0, 0, 1, 30, 128, 200]))[:SEGMENT_BLOCKS]
        share, first = rng.choice([0, 0.01, 0.5]), rng.randrange(2 * len(blocks))
        numbers = [at for at in range(len(blocks)) if rng.random() < share or first <= at < first + 200]
        for at in numbers:
            blocks[at] = rng.randbytes(8) * 1024
        data = incremental_file(len(blocks), numbers, (blocks[at] for at in numbers))
        stored.change(data, shortest=shortest, step=rng.choice([5000, 32768, 10**7]))
        assert sha256(stored.restored()).digest() == sha256(b"".join(blocks)).digest()


@pytest.mark.parametrize(("changed", "snapshots"), [(1, 5), (50, 3)])
def test_a_file_with_many_or_large_patches_is_read_whole_again(changed: int, snapshots: int) -> None:
    stored = StoredFile(EMPTY * SEGMENT_BLOCKS)
    for number in range(snapshots):
        assert reusable_files(stored.manifest, stored.manifest.known())
        numbers = range(number, 10 * changed, 10)
        stored.change(incremental_file(SEGMENT_BLOCKS, numbers, [EMPTY] * changed), step=CHUNK_BYTES)
    assert not reusable_files(stored.manifest, stored.manifest.known())


def test_a_patch_is_dropped_once_all_its_blocks_are_replaced() -> None:
    stored = StoredFile(EMPTY * 9)
    for content in (b"a", b"b", b"c"):
        stored.change(incremental_file(9, [4], [content * BLOCK_BYTES]))
    assert len(stored.manifest.names) == 2


def test_a_length_past_the_segment_is_limited_and_an_unchanged_file_stays_in_version_1() -> None:
    stored = StoredFile(EMPTY * SEGMENT_BLOCKS)
    stored.change(incremental_file(SEGMENT_BLOCKS + 9, [], []), shortest=SEGMENT_BLOCKS + 9)
    assert (stored.manifest.summary.size, stored.manifest.version) == (SEGMENT_BLOCKS * BLOCK_BYTES, 1)
    assert f'"Path": "{PATH}"' in stored.manifest.backup_manifest


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"", id="empty"),
        pytest.param(bytes(12), id="magic"),
        pytest.param(incremental_file(3, [1], []), id="short"),
        pytest.param(incremental_file(3, [1, 1], [EMPTY] * 2), id="order"),
        pytest.param(incremental_file(3, [SEGMENT_BLOCKS], [EMPTY]), id="past the segment"),
    ],
)
def test_an_invalid_incremental_file_is_refused(data: bytes) -> None:
    with pytest.raises(Damaged, match="invalid incremental file"):
        StoredFile(EMPTY * 3).change(data)


def test_only_main_forks_are_recognised() -> None:
    assert main_fork("global/1262") == ((1664, 0, 1262), 0)
    assert main_fork("pg_tblspc/9/PG_18_202506291/5/77.12") == ((9, 5, 77), 12)
    assert not any(map(main_fork, ["base/5/77_vm", "base/5/77_fsm", "base/5/77_init", "base/5/t3_77", "pg_xact/0000"]))
