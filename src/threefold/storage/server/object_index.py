"""The in-memory index of buckets and objects, and the amount of journal space that live records use.

It is rebuilt from the journal at start. Records are always applied in the order of the journal, so a restart produces
the same catalog.

Keys are in a dict for lookups, and in a list for listings. The list is sorted only when a listing needs it, because
writes are frequent and listings are rare. Deleted keys are removed from it later. Python compares strings by code
point, which is the order of their UTF-8 bytes, and so S3's order.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass

from threefold.storage.server.object_metadata import CatalogEntry, JournalPosition

_SLACK = 10_000


@dataclass(frozen=True, slots=True)
class BucketPage:
    """One page of a bucket's objects and common prefixes.

    ``last`` is the key or prefix of the page that sorts last. ``more`` is true if others follow it.
    """

    objects: tuple[tuple[str, CatalogEntry], ...]
    prefixes: tuple[str, ...]
    last: str
    more: bool


class BucketIndex:
    """The objects of one bucket."""

    def __init__(self, place: JournalPosition) -> None:
        """Create an empty bucket. ``place`` is the position of the bucket's own record in the journal."""
        self.place = place
        self.objects: dict[str, CatalogEntry] = {}
        self._ordered: list[str] = []
        self._in_order = True

    def put(self, key: str, entry: CatalogEntry) -> CatalogEntry | None:
        """Store the entry of an object under ``key``, and return the entry that it replaces, if any."""
        before = self.objects.get(key)
        self.objects[key] = entry
        if before is None:
            self._ordered.append(key)
            self._in_order = False
            if len(self._ordered) > 2 * len(self.objects) + _SLACK:
                self._ordered = list(self.objects)
        return before

    def delete(self, key: str) -> CatalogEntry | None:
        """Remove an object from the bucket, and return its entry, or None if it did not exist."""
        return self.objects.pop(key, None)

    def _keys_from(self, start: str) -> Iterator[str]:
        """Yield the keys of the bucket's objects in sorted order, from ``start`` on."""
        if not self._in_order:
            self._ordered.sort()  # fast, because it is nearly sorted: a merge of two runs
            self._in_order = True
        before = None
        for index in range(bisect_left(self._ordered, start), len(self._ordered)):
            key = self._ordered[index]
            if key != before and key in self.objects:
                yield key
            before = key

    def list(self, *, prefix: str, after: str, delimiter: str, limit: int) -> BucketPage:
        """List keys with ``prefix`` that sort after ``after``. Keys that share ``prefix…delimiter`` are grouped."""
        objects: list[tuple[str, CatalogEntry]] = []
        prefixes: list[str] = []
        last = after
        start = max(prefix, after)
        while True:
            for key in self._keys_from(start):
                if not key.startswith(prefix):
                    return BucketPage(tuple(objects), tuple(prefixes), last, more=False)
                if key <= after:
                    continue
                cut = key.find(delimiter, len(prefix)) if delimiter else -1
                group = key[: cut + len(delimiter)] if cut >= 0 else ""
                if group and after.startswith(group):
                    start = _past(group)
                    break
                if len(objects) + len(prefixes) >= limit:
                    return BucketPage(tuple(objects), tuple(prefixes), last, more=True)
                if group:
                    prefixes.append(group)
                    last = group
                    start = _past(group)
                    break
                objects.append((key, self.objects[key]))
                last = key
            else:
                return BucketPage(tuple(objects), tuple(prefixes), last, more=False)


def _past(prefix: str) -> str:
    """Return the first string that sorts after all strings with ``prefix``, such as ``log0`` for ``log/``."""
    return prefix[:-1] + chr(ord(prefix[-1]) + 1)


class ObjectIndex:
    """All buckets, and the number of journal bytes that live records use."""

    def __init__(self) -> None:
        self.buckets: dict[str, BucketIndex] = {}
        self.live_bytes = 0
        self.object_bytes = 0  # the sizes of all objects, small and large
        self.newest_delete_batch = 0  # "not found" is returned only when this batch of the journal is durable
        self.newest_lock_batch = 0  # the newest batch that extends a lock

    def make_bucket(self, name: str, place: JournalPosition) -> None:
        """Add a bucket whose journal record is at ``place``. For an existing bucket, only update that position."""
        bucket = self.buckets.get(name)
        if bucket is None:
            self.buckets[name] = BucketIndex(place)
        else:
            self.live_bytes -= bucket.place.record_bytes
            bucket.place = place
        self.live_bytes += place.record_bytes

    def put(self, bucket: str, key: str, entry: CatalogEntry) -> CatalogEntry | None:
        """Store the entry of an object, update the count of live bytes, and return the replaced entry, if any."""
        before = self.buckets[bucket].put(key, entry)
        self.live_bytes += entry.place.record_bytes
        self.object_bytes += entry.size
        if before is not None:
            self.live_bytes -= before.place.record_bytes
            self.object_bytes -= before.size
        return before

    def delete(self, bucket: str, key: str, batch: int) -> CatalogEntry | None:
        """Remove an object whose delete record is in the journal's ``batch``, and return its entry, if it had one."""
        before = self.buckets[bucket].delete(key)
        self.newest_delete_batch = batch
        if before is not None:
            self.live_bytes -= before.place.record_bytes
            self.object_bytes -= before.size
        return before

    def extend_lock(self, entry: CatalogEntry, mode: int, until_ms: int, batch: int) -> None:
        """Extend an object's retention lock, and note the journal's ``batch`` that makes the extension durable."""
        entry.extend_lock(mode, until_ms)
        self.newest_lock_batch = batch

    def entry(self, bucket: str, key: str) -> CatalogEntry | None:
        """Return the entry of an object, durable or not, or None if the object or its bucket does not exist."""
        there = self.buckets.get(bucket)
        return there.objects.get(key) if there else None

    def move(self, entry: CatalogEntry, place: JournalPosition) -> None:
        """Set the new position of an entry whose record was copied by compaction."""
        self.live_bytes += place.record_bytes - entry.place.record_bytes
        entry.place = place
