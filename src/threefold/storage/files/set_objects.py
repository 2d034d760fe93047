"""Entries, seals, manifests and claims of a set (docs/reference/formats.md#files). Pure.

     0   4  magic ``3FF1``
     4   4  size of the header
     8   .  header: zstd, encrypted with the object key as associated data (kernel/crypto/sealed_document.py)
     .   .  only in an entry: a pack with the content of its small files

The header is a line of JSON. In an entry, the chunk table and the versions follow it. So the journal can be read
without the files' content, and a small file is stored with one request.

Besides versions, the journal records *notices*: the limits of the set's protection, and its volumes. A build from
before these records ignores them, and a manifest that it writes drops them.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any, Final, NamedTuple

import zstandard

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import open_object, seal_object
from threefold.kernel.errors import Damaged
from threefold.storage.files import file_version as versions
from threefold.storage.files import set_keys
from threefold.storage.files.choice import Branch, moment_json, parse_moment
from threefold.storage.files.file_version import Version
from threefold.storage.vault import pack as packs
from threefold.storage.vault import vault_validation
from threefold.storage.vault.chunker import CHUNK_ID_BYTES

_MAX_NOTICES: Final = 2000  # each manifest has all of them
_AFTER_TRIMMING: Final = 1500

_PURPOSE: Final = "files"
_MAGIC: Final = b"3FF1"
_START: Final = struct.Struct(">4sI")
_CHUNK: Final = struct.Struct(f">{CHUNK_ID_BYTES}sIIII")
CHUNK_ROW_BYTES: Final = _CHUNK.size
NEVER_SCANNED: Final = -1

ChunkRow = tuple[bytes, int, int, int, int]  # name, index of the container, offset, stored size, plain size


class NoticeKind(StrEnum):
    """The reasons for which the stored files may differ from the application's.

    The values are stored, and begin the keys of the setting ``accept``.
    """

    UNSEEN = "unseen"  # no agent is known to have watched the set; the first scan of a run has ended this period
    SCANNED = "scanned"  # the set was scanned instead of watched
    UNWATCHED = "unwatched"  # the kernel had too few watches, so some folders were only scanned
    MISSING = "missing"  # a volume was absent or another one, and its stored files were kept
    MASS_CHANGE = "mass-change"
    ENCRYPTED = "encrypted"  # files have lost their type or become random
    LINK = "link"  # a link led out of the set
    OPEN = "open"  # a file was written to, and stayed open
    BUSY = "busy"  # commits did not wait for a large file that changed all the time
    LACKING = "lacking"  # no gap: a recovery found a row without this file (protect/files/rows/lacking_files.py)


# Such a notice lasts until a person accepts it, and then covers the accepted changes. If it ends for another reason,
# it ends before it began.
CHANGES_TO_ACCEPT: Final = frozenset({NoticeKind.MASS_CHANGE, NoticeKind.ENCRYPTED})


class SetNotice(NamedTuple):
    """A period in which the stored files may differ from the application's. A recovery into it shows ``text``.

    - ``kind`` is a `NoticeKind`, or a kind of a later version.
    - ``path`` is the affected path as people read it, or empty for the whole set.
    - ``run`` and ``line`` say where the notice began.
    - The times are by the primary's clock, and ``until_us`` is 0 while the period lasts.
    - ``key`` is the value by which the settings accept the notice.
    """

    kind: str
    path: str
    run: int
    since_us: int
    until_us: int
    line: int
    text: str = ""
    key: str = ""

    @property
    def identity(self) -> tuple[str, str, int, int]:
        """Return the fields that identify the notice. A later record with the same identity replaces this one."""
        return self[:4]


class Volume(NamedTuple):
    """What the agent found at the root of a set, at a mount point in it, or behind a link that it follows.

    ``folder`` identifies that folder or file, and ``mount`` the mount that has it; both are "" if nothing is there.
    They were first found at ``seen_us``. ``held_us`` is the time since which missing files are kept instead of deleted,
    or 0.
    """

    path: str
    mount: str
    folder: str
    line: int
    seen_us: int
    held_us: int = 0


Notices = dict[tuple[str, str, int, int], SetNotice]


def add_notices(known: Notices, new: Iterable[SetNotice]) -> None:
    """Add the notices of an entry to ``known``, and drop ended ones if there are more than `_MAX_NOTICES`.

    A notice marks a period in which the stored files may differ from the real ones. The oldest notices of the frequent
    kinds are dropped first.
    """
    known |= {each.identity: each for each in new}
    if len(known) > _MAX_NOTICES:
        ended = sorted((each for each in known.values() if each.until_us), key=_importance)
        for each in ended[: len(known) - _AFTER_TRIMMING]:
            del known[each.identity]


def _importance(notice: SetNotice) -> tuple[bool, int]:
    """Return the key that sorts first the notices to drop first: the frequent kinds, and of each the oldest."""
    return notice.kind not in {NoticeKind.OPEN, NoticeKind.UNSEEN}, notice.until_us


class Container(NamedTuple):
    """An object that holds chunks: a pack of its own, or a journal entry that ends with a pack.

    The pack begins at offset ``base`` of the object, and has ``size`` bytes.
    """

    key: str
    pack: str
    base: int
    size: int


class ChunkPlace(NamedTuple):
    """Where a chunk is: at ``offset`` of the pack that begins at ``base`` of the object ``key``."""

    key: str
    pack: str
    base: int
    offset: int
    stored: int
    size: int

    @property
    def location(self) -> packs.ChunkLocation:
        """Return the chunk's location within its pack, in the form that vault/pack.py needs to decrypt it."""
        return packs.ChunkLocation(self.pack, self.offset, self.stored, self.size)


class Completeness(NamedTuple):
    """How far the stored files are complete on a line: every change from before the position ``up_to`` is stored.

    ``pending`` counts the known changes that are not stored yet.
    """

    line: int
    up_to: int
    pending: int  # or NEVER_SCANNED


class Unstored(NamedTuple):
    """A path, as people read it, whose current state the stores lack.

    ``pending`` says whether the path is counted in `Completeness.pending`.
    """

    path: str
    reason: str
    pending: bool


@dataclass(frozen=True, slots=True)
class JournalEntry:
    """The content of a slot of the journal: new versions, the locations of their chunks, and the agent's state.

    The entry's own pack is the container with an empty key.

    - ``settled`` is the number of slots of its run that were on two stores when it was sent.
    - ``packs`` promises that later entries of its run name no pack with a lower count.
    - ``follows``, in slot 0, names the previous run, and how many of its slots count.
    - ``healed`` has the keys of lost entries after which everything was stored again, each with the time of that.
    - ``unstored`` lists the first paths that the stores lack, on the line of the last ``completeness``.
    - ``known_us`` is a time before which every change is stored, or 0 if that is unknown.
    - ``stopped`` says that the agent ends with this entry.
    - ``notices`` has the new and the changed notices.
    - ``volumes`` has all volumes, or is None if they are unchanged.
    - ``parents`` has the folders above the set, with absolute paths, or is empty if they are unchanged.
    """

    versions: bytes = b""
    chunks: bytes = b""
    containers: tuple[Container, ...] = ()
    branches: tuple[Branch, ...] = ()
    completeness: tuple[Completeness, ...] = ()
    source: str = ""
    settled: int = 0
    packs: int = 0
    follows: tuple[int, int] = (0, 0)
    healed: tuple[tuple[str, int], ...] = ()
    unstored: tuple[Unstored, ...] = ()
    known_us: int = 0
    stopped: bool = False
    notices: tuple[SetNotice, ...] = ()
    volumes: tuple[Volume, ...] | None = None
    parents: tuple[Version, ...] = ()


@dataclass(slots=True)
class JournalSummary:
    """What the journal says apart from versions and chunks, after the first ``count`` slots of ``run``."""

    run: int = 0
    count: int = 0
    packs: int = 0
    source: str = ""
    branches: dict[int, Branch] = field(default_factory=dict)
    completeness: dict[int, Completeness] = field(default_factory=dict)
    ends: dict[int, int] = field(default_factory=dict)  # earlier run → its slots that count
    lost: dict[str, int] = field(default_factory=dict)  # entries that no store has → when healed, or 0
    expired: tuple[int, int, int] = (0, 0, 0)  # line, position and time before which versions were dropped
    thinned: tuple[tuple[int, int], ...] = ()  # the periods between old copies in which versions were dropped
    unstored: dict[int, tuple[Unstored, ...]] = field(default_factory=dict)  # by line
    known_us: int = 0
    stopped: bool = False
    notices: Notices = field(default_factory=dict)
    volumes: tuple[Volume, ...] = ()
    parents: tuple[Version, ...] = ()

    def add(self, run: int, slot: int, entry: JournalEntry) -> None:
        """Update the summary with the next entry of the journal, which is in this slot of this run."""
        self.run, self.count, self.packs = run, slot + 1, entry.packs
        self.source = entry.source or self.source
        self.branches |= {each.line: each for each in entry.branches}
        self.completeness |= {each.line: each for each in entry.completeness}
        self.unstored |= {each.line: entry.unstored for each in entry.completeness[-1:]}
        self.lost |= dict(entry.healed)
        self.known_us = entry.known_us or self.known_us
        self.stopped = entry.stopped if entry.completeness else self.stopped
        self.volumes = self.volumes if entry.volumes is None else entry.volumes
        self.parents = entry.parents or self.parents
        add_notices(self.notices, entry.notices)
        if slot == 0 and entry.follows[0]:
            self.ends[entry.follows[0]] = entry.follows[1]


@dataclass(frozen=True, slots=True)
class SetManifest:
    """The state of a set up to a slot of its journal, which replaces the journal up to there.

    The versions, in tree order, and the chunk table are cut into pieces, which are stored as chunks in ``containers``.
    """

    summary: JournalSummary
    containers: tuple[Container, ...]
    version_pieces: tuple[ChunkRow, ...]
    chunk_pieces: tuple[ChunkRow, ...]


class Seal:
    """The content of a slot that ends its run: no entry can be stored there. A claim decodes as a seal, too."""


def pack_rows(rows: Iterable[ChunkRow]) -> bytes:
    """Encode the locations of chunks as the bytes of a chunk table."""
    return b"".join(_CHUNK.pack(*row) for row in rows)


def unpack_rows(table: bytes) -> Iterator[ChunkRow]:
    """Decode the bytes of a chunk table into the locations of its chunks."""
    return _CHUNK.iter_unpack(table)


def place_of(containers: Sequence[Container], index: int, offset: int, stored: int, size: int) -> ChunkPlace:
    """Return where a chunk is stored, given the numbers of its row in a chunk table that refers to ``containers``."""
    key, pack, base, _ = containers[index]
    return ChunkPlace(key, pack, base, offset, stored, size)


def encode_entry(entry: JournalEntry, pack: bytes, key: str, keyring: Keyring, nonce: bytes) -> bytes:
    """Return the stored bytes of a journal entry: its encrypted header, and then ``pack``, its own content."""
    record = {
        "containers": entry.containers,
        **_branch_fields(entry.branches),
        "completeness": entry.completeness,
        "source": entry.source,
        "settled": entry.settled,
        "packs": entry.packs,
        "follows": entry.follows,
        "healed": entry.healed,
        "unstored": entry.unstored,
        "known": entry.known_us,
        "stopped": entry.stopped,
        "notices": entry.notices,
        "volumes": entry.volumes,
        "parents": _parents_field(entry.parents),
        "chunks": len(entry.chunks),
    }
    return _encode(record, entry.chunks + entry.versions, key, keyring, nonce) + pack


def encode_marker(key: str, keyring: Keyring, nonce: bytes) -> bytes:
    """Return the stored bytes of a seal or a claim. The nonce makes them unique, and so identifies their writer."""
    return _encode({"marker": True}, b"", key, keyring, nonce)


def encode_manifest(manifest: SetManifest, key: str, keyring: Keyring, nonce: bytes) -> bytes:
    """Return the stored bytes of a manifest, which are valid only under the object key ``key``."""
    summary = manifest.summary
    record = {
        "covers": (summary.run, summary.count),
        "packs": summary.packs,
        "source": summary.source,
        **_branch_fields([*summary.branches.values()]),
        "completeness": list(summary.completeness.values()),
        "lost": summary.lost,
        "unstored": list(summary.unstored.items()),
        "known": summary.known_us,
        "stopped": summary.stopped,
        "notices": list(summary.notices.values()),
        "volumes": summary.volumes,
        "parents": _parents_field(summary.parents),
        "expired": summary.expired,
        "thinned": summary.thinned,
        "ends": list(summary.ends.items()),
        "containers": manifest.containers,
        "versions": len(manifest.version_pieces),
    }
    return _encode(record, pack_rows((*manifest.version_pieces, *manifest.chunk_pieces)), key, keyring, nonce)


def header_end(key: str, start: bytes) -> int:
    """Return the offset at which an object's header ends and its pack begins, from its first bytes. Raises Damaged."""
    if len(start) < _START.size or not start.startswith(_MAGIC):
        raise Damaged(f"{key} has an invalid header, or a newer format version")
    return _START.size + int(_START.unpack_from(start)[1])


def decode_slot(key: str, body: bytes, keyring: Keyring) -> JournalEntry | Seal:
    """Decode the header of an entry, a seal or a claim. A claim is returned as a `Seal`. Raises Damaged."""
    record, rest = _decode(key, body, keyring)
    if "marker" in record:
        return Seal()
    own = {"key": key, "base": header_end(key, body)}
    containers = (Container(*each) for each in record["containers"])
    return JournalEntry(
        versions=rest[record["chunks"] :],
        chunks=rest[: record["chunks"]],
        containers=tuple(each if each.key else each._replace(**own) for each in containers),  # type: ignore[arg-type]
        branches=_parse_branches(record),
        completeness=tuple(Completeness(*each) for each in record["completeness"]),
        source=record["source"],
        settled=record["settled"],
        packs=record["packs"],
        follows=tuple(record["follows"]),
        healed=tuple(map(tuple, record["healed"])),
        unstored=tuple(map(Unstored._make, record.get("unstored", ()))),
        known_us=record.get("known", 0),
        stopped=record.get("stopped", False),
        notices=tuple(map(SetNotice._make, record.get("notices", ()))),
        volumes=None if record.get("volumes") is None else tuple(map(Volume._make, record["volumes"])),
        parents=_parse_parents(record),
    )


def decode_manifest(key: str, body: bytes, keyring: Keyring) -> SetManifest:
    """Verify and decode the stored manifest of a set, without reading its pieces. Raises Damaged."""
    record, rest = _decode(key, body, keyring)
    pieces = tuple(unpack_rows(rest))
    summary = JournalSummary(
        run=record["covers"][0],
        count=record["covers"][1],
        packs=record["packs"],
        source=record["source"],
        branches={each.line: each for each in _parse_branches(record)},
        completeness={each[0]: Completeness(*each) for each in record["completeness"]},
        ends=dict(record["ends"]),
        lost=record["lost"],
        expired=tuple(record["expired"]),
        thinned=tuple(map(tuple, record.get("thinned", ()))),
        unstored={line: tuple(map(Unstored._make, paths)) for line, paths in record.get("unstored", ())},
        known_us=record.get("known", 0),
        stopped=record.get("stopped", False),
        notices={each.identity: each for each in map(SetNotice._make, record.get("notices", ()))},
        volumes=tuple(map(Volume._make, record.get("volumes", ()))),
        parents=_parse_parents(record),
    )
    containers = tuple(Container(*each) for each in record["containers"])
    return SetManifest(summary, containers, pieces[: record["versions"]], pieces[record["versions"] :])


def is_seal(key: str, body: bytes, keyring: Keyring) -> bool:
    """Decide whether the object in a slot of the journal is a seal, and not an entry. Raises Damaged."""
    return isinstance(decode_slot(key, body, keyring), Seal)


def check_object(key: str, body: bytes, keyring: Keyring) -> None:
    """Verify every byte of an object under ``files/``. Raises Damaged."""
    parsed = set_keys.parse(key)
    if parsed is None:
        raise Damaged(f"{key} is not an object of this version of threefold")
    if parsed.kind == set_keys.PACKS:
        vault_validation.check_object(packs.pack_key(key.rpartition("/")[2]), body, keyring)
        return
    record, _ = _decode(key, body, keyring)
    own = [each for each in map(Container._make, record.get("containers", ())) if not each.key]
    rest = body[header_end(key, body) :]
    if len(rest) != sum(each.size for each in own):
        raise Damaged(f"{key} is truncated, or has data after its end")
    for each in own:
        vault_validation.check_object(packs.pack_key(each.pack), rest, keyring)


def joined(entries: Sequence[JournalEntry]) -> JournalEntry:
    """Merge entries, in their order, into one entry, as slot 0 of a new run needs to repeat them.

    The chunks stay in their containers. ``settled``, ``packs`` and ``follows`` are not carried over.
    """
    found = JournalEntry()
    for entry in entries:
        rows = ((name, at + len(found.containers), *rest) for name, at, *rest in unpack_rows(entry.chunks))
        found = replace(
            found,
            versions=found.versions + entry.versions,
            chunks=found.chunks + pack_rows(rows),  # type: ignore[arg-type]
            containers=found.containers + entry.containers,
            branches=found.branches + entry.branches,
            completeness=found.completeness + entry.completeness,
            source=entry.source or found.source,
            unstored=entry.unstored if entry.completeness else found.unstored,
            known_us=entry.known_us or found.known_us,
            stopped=entry.stopped if entry.completeness else found.stopped,
            healed=found.healed + entry.healed,
            notices=found.notices + entry.notices,
            volumes=found.volumes if entry.volumes is None else entry.volumes,
            parents=entry.parents or found.parents,
        )
    return found


def _parents_field(parents: Sequence[Version]) -> list[str]:
    """Encode the folders above a set for a header."""
    return [versions.encode(each).hex() for each in parents]


def _parse_parents(record: Mapping[str, Any]) -> tuple[Version, ...]:
    """Read the folders above a set from a header. That of an earlier build has none."""
    return tuple(versions.decode(bytes.fromhex(each)) for each in record.get("parents", ()))


def _branch_fields(branches: Sequence[Branch]) -> dict[str, Any]:
    """Return the header's fields for these branches. An earlier build accepts only five numbers in ``branches``."""
    return {
        "branches": [(each.line, each.first_run, each.parent, each.limit, each.began_us) for each in branches],
        "origins": [(each.origin and moment_json(each.origin), each.recovery) for each in branches],
    }


def _parse_branches(record: Mapping[str, Any]) -> tuple[Branch, ...]:
    """Read the branches from a header. That of an earlier build has no ``origins``."""
    origins = record.get("origins", [(None, None)] * len(record["branches"]))
    return tuple(
        replace(Branch(*numbers), origin=origin and parse_moment(origin), recovery=recovery)
        for numbers, (origin, recovery) in zip(record["branches"], origins, strict=True)
    )


def _encode(record: Mapping[str, Any], rest: bytes, key: str, keyring: Keyring, nonce: bytes) -> bytes:
    """Return the encrypted header of an object, which holds ``record`` as a line of JSON, and then ``rest``."""
    plain = packs.compress(json.dumps(record).encode() + b"\n" + rest)
    header = seal_object(plain, _PURPOSE, key, keyring, nonce)
    return _START.pack(_MAGIC, len(header)) + header


def _decode(key: str, body: bytes, keyring: Keyring) -> tuple[dict[str, Any], bytes]:
    """Decrypt the header of an object, and return its JSON and the bytes that follow that. Raises Damaged."""
    if (end := header_end(key, body)) > len(body):
        raise Damaged(f"{key} is truncated")
    plain = open_object(body[_START.size : end], _PURPOSE, key, keyring)
    line, _, rest = zstandard.decompress(plain).partition(b"\n")
    return json.loads(line), rest
