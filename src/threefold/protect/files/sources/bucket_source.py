"""The objects under a prefix of a bucket as a `FileSource`: S3, Google Cloud Storage or Azure Blob Storage.

A scan lists the whole prefix before it returns the first path, so a listing that fails deletes nothing. An object is
absent only if the provider says so (storage/stores/failures.py).

obstore refuses a whole page of a listing if one key is no valid path: it has an empty part, "." or "..", or a control
character. The scan then lists each folder separately, and reports the folder with that key as unreadable.

One listing is kept as a tree of folders and files, in a temporary file.
"""

from __future__ import annotations

import errno
import hashlib
import re
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import chain, pairwise
from typing import TYPE_CHECKING, Any, Final

import obstore
from obstore.exceptions import BaseError, InvalidPathError

from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.protect.files.sources.file_source import Opened, Stat, excluding
from threefold.protect.files.sources.path_changes import ancestors
from threefold.storage.files.file_version import Kind, below, microseconds, shown, sort_key
from threefold.storage.files.version_table import Scratch
from threefold.storage.stores.address import StoreConfig, location_of
from threefold.storage.stores.clients import provider_client
from threefold.storage.stores.failures import RequestFailure, failure_of
from threefold.storage.stores.new_keys import SigningAccess

if TYPE_CHECKING:
    from obstore import ObjectMeta


# An object has no owner and no mode. Its restored file is private.
FOLDER: Final = Stat(Kind.FOLDER, 0o700)
_FILE_MODE: Final = 0o600
_PAGE: Final = 1000
_SCHEMA: Final = "CREATE TABLE objects (key BLOB PRIMARY KEY, size, modified, tag, problem) WITHOUT ROWID;"
# obstore removes the slash from the end of a folder's marker, so two objects can have one path. The marker is empty.
_ADD: Final = """
INSERT INTO objects VALUES (?, ?, ?, ?, NULL) ON CONFLICT (key) DO UPDATE
SET size = excluded.size, modified = excluded.modified, tag = excluded.tag WHERE excluded.size > size
"""

_ERRORS: Final = (BaseError, OSError, ValueError)
_PART_BYTES: Final = 8 * 2**20  # each request has to end within the client's time-out
_READ_AHEAD: Final = 16
_READ_AHEAD_BYTES: Final = 2**20  # of one object


def file_stat(size: int, modified_ns: int, tag: int) -> Stat:
    """Return the status that an object gets as a file. ``tag`` is a hash of its ETag, and serves as the inode."""
    return Stat(Kind.FILE, _FILE_MODE, size=size, mtime_ns=modified_ns, ctime_ns=modified_ns, inode=tag)


class BucketListing(Scratch):
    """The objects that one scan of a bucket has found. Thread-safe. It is closed when its last reader is done."""

    def __init__(self) -> None:
        """Create an empty temporary database, which is closed when the last reference to the listing is dropped."""
        super().__init__(_SCHEMA)
        weakref.finalize(self, self._database.close)

    def add(self, files: Iterable[tuple[bytes, Stat]]) -> None:
        """Add listed objects. Of two with the same path, the larger one stays, because a folder's marker is empty."""
        self.write(_ADD, [(sort_key(path), stat.size, stat.mtime_ns, stat.inode) for path, stat in files])

    def add_unlistable(self, folder: bytes, problem: str) -> None:
        """Replace everything at and below a folder by the ``problem`` that has prevented its listing."""
        self.write("DELETE FROM objects WHERE key >= ? AND key < ?", [below(folder)])
        self.write("INSERT INTO objects VALUES (?, 0, 0, 0, ?)", [(sort_key(folder), problem)])

    def stat(self, path: bytes) -> Stat | None:
        """Return the status of a listed file, `FOLDER` for a path with objects below it, or None if not listed."""
        rows = self.query("SELECT * FROM objects WHERE key >= ? AND key < ? LIMIT 2", *below(path))
        if not path or (rows and (rows[-1][0] != sort_key(path) or rows[0][4])):
            return FOLDER
        return file_stat(*rows[0][1:4]) if rows else None

    def files_after(self, path: bytes, count: int) -> list[tuple[bytes, Stat]]:
        """Return up to ``count`` files with content that follow a path in tree order, for reading ahead."""
        rows = self.query("SELECT * FROM objects WHERE key > ? AND size > 0 LIMIT ?", sort_key(path), count)
        return [(row[0].replace(b"\0", b"/"), file_stat(*row[1:4])) for row in rows]

    def walk(self) -> Iterator[tuple[bytes, Stat | OSError]]:
        """Yield the whole listing as `FileSource.walk` does for the root, with the folders that the keys imply.

        An object with content that has the name of a folder is reported as an error.
        """
        yield b"", FOLDER
        inside: list[bytes] = []  # the folders above the previous path
        for (path, found), (following, _) in pairwise(chain(self._objects(), [(b"", FOLDER)])):
            above = list(ancestors(path))[:-1]
            yield from ((folder, FOLDER) for folder in reversed(above) if folder not in inside)
            inside = above
            if isinstance(found, OSError):
                yield from ((path, FOLDER), (path, found))
            elif not following.startswith(path + b"/"):
                yield path, found
            elif found.size:
                # With the slash, the error does not stand for the files in the folder.
                yield from ((path, FOLDER), (path + b"/", OSError(errno.EEXIST, "an object has this folder's name")))
                inside.append(path)

    def _objects(self) -> Iterator[tuple[bytes, Stat | OSError]]:
        """Yield each listed object with its status, and each unlistable folder with its error, in tree order."""
        key = b""
        while rows := self.query("SELECT * FROM objects WHERE key > ? LIMIT ?", key, _PAGE):
            for key, *stat, problem in rows:
                yield key.replace(b"\0", b"/"), OSError(errno.EINVAL, problem) if problem else file_stat(*stat)


_UNLISTED: Final = file_stat(0, 0, 0)
_INVALID_KEY: Final = re.compile(r'Path "(.*?)"(?: contained|: Encountered)', re.DOTALL)


class BucketSource:
    """Reads a set from a bucket. It connects only when it is read.

    The constructor raises BadInput for invalid settings.
    """

    def __init__(
        self, config: StoreConfig, exclude: Sequence[str] = (), read_config: Callable[[], StoreConfig] | None = None
    ) -> None:
        """Create the client for the bucket of ``config``. ``exclude`` has the patterns of paths to leave out.

        ``read_config`` reads the access key again before each scan.
        """
        self._access = SigningAccess.of(config)
        self._read_config = read_config or (lambda: config)
        place = location_of(config)
        self._url = config.url
        self._client = provider_client(config, place)
        self._root = f"{place.prefix}/" if place.prefix else ""
        self._excluded = excluding(exclude)
        self._listing = BucketListing()
        self._absent: dict[bytes, Stat] = {}  # objects that were listed, and not found under that name
        self._ahead: dict[tuple[bytes, Stat], Future[Opened]] = {}
        self._expected = b""  # the file that follows the last one that was opened
        self._threads = ThreadPoolExecutor(_READ_AHEAD, "bucket")

    def walk(self, path: bytes, *, deep: bool = True) -> Iterator[tuple[bytes, Stat | OSError]]:
        """Yield the path with its status, and with ``deep`` everything below it, as `FileSource.walk` describes.

        Only a walk of the whole set lists the bucket. Other walks use that listing.
        """
        if deep and not path:
            self._scan()
        for each, found in self._listing.walk() if deep else [(path, self._listing.stat(path))]:
            if found is not None and (not path or (each + b"/").startswith(path + b"/")):
                # The marker of an empty folder is listed as an empty file, without the slash at its end.
                is_marker = isinstance(found, Stat) and not found.size and self._absent.get(each) == found
                yield each, FOLDER if is_marker else found

    @contextmanager
    def open(self, path: bytes) -> Iterator[Opened | None]:
        """Open an object or a folder for reading, as `FileSource.open` describes.

        A path that the listing lacks is requested too, because the listing may be incomplete.
        """
        listed = self._listing.stat(path) or _UNLISTED
        if self._excluded(path):
            yield None
        elif listed.is_folder or (not listed.size and self._absent.get(path) == listed):
            yield Opened(FOLDER)
        else:
            yield self._open(path, listed)

    def prefetch(self, path: bytes) -> None:
        """Ignore the hint, because `open` reads ahead itself, in the order of the listing."""

    # --- listing ---

    def _follow_key(self) -> None:
        """Change to a new access key if it can list the bucket. Otherwise the next scan tries it again."""
        with suppress(ThreefoldError, *_ERRORS):
            access = SigningAccess.of(self._read_config())
            place = location_of(access.config)
            if access != self._access and place == location_of(self._access.config):
                client = provider_client(access.config, place)
                next(obstore.list(client, self._root.removesuffix("/"), chunk_size=1), None)
                self._client = client
                self._access = access

    def _scan(self) -> None:
        """List the whole prefix, and replace the previous listing only if that succeeds. Raises ThreefoldError."""
        self._follow_key()
        listing = BucketListing()
        try:
            self._list(b"", listing)
        except InvalidPathError as error:
            hint = "rename or delete that object; until then no change in the bucket is stored"
            raise BadInput(f"cannot list {self._url}: {_invalid_key(error)}", hint=hint) from None
        except _ERRORS as error:
            raise self._unavailable("list", failure_of(error)) from None
        self._absent = {path: stat for path, stat in self._absent.copy().items() if listing.stat(path) == stat}
        self._listing = listing

    def _list(self, folder: bytes, listing: BucketListing) -> None:
        """Add all objects below a folder to ``listing``.

        If a key there is no valid path, each subfolder is listed separately, and the one with that key is marked as
        unlistable.
        """
        prefix = self._key(folder).removesuffix("/")
        try:
            for objects in obstore.list(self._client, prefix, chunk_size=1000):
                listing.add(self._files(objects))
        except InvalidPathError:
            level = obstore.list_with_delimiter(self._client, prefix)
            listing.add(self._files(level["objects"]))
            for inner in filter(self._is_protected, map(self._path, level["common_prefixes"])):
                try:
                    self._list(inner, listing)
                except InvalidPathError as error:
                    listing.add_unlistable(inner, _invalid_key(error))

    def _files(self, objects: Iterable[ObjectMeta]) -> list[tuple[bytes, Stat]]:
        """Return the path and the status of each listed object that belongs to the set."""
        return [(path, _stat(each)) for each in objects if self._is_protected(path := self._path(each["path"]))]

    def _is_protected(self, path: bytes) -> bool:
        """Return whether a listed path belongs to the set: it is neither the prefix itself nor excluded."""
        return bool(path) and not self._excluded(path)

    def _path(self, key: str) -> bytes:
        """Convert an object's key to its path in the set."""
        return key[len(self._root) :].encode()

    def _key(self, path: bytes) -> str:
        """Convert a path in the set to its object's key."""
        return self._root + path.decode()

    # --- reading ---

    def _open(self, path: bytes, listed: Stat) -> Opened | None:
        """Begin to read an object, or return None if the provider says that it is absent.

        ``listed`` is its status in the listing. Raises OSError if the object is unreadable, or is listed and absent a
        second time, and Unavailable if the bucket does not answer.
        """
        early = self._ahead.get((path, listed))
        self._read_ahead(path)
        try:
            return early.result() if early else self._get(path, listed)
        except _ERRORS as error:
            failure = failure_of(error)
        if not failure.absent:
            raise self._read_error(failure)
        if self._absent.get(path) == listed:
            raise OSError(errno.ENOENT, "it is listed but not found; does its key begin or end with a slash?")
        if listed != _UNLISTED:
            self._absent[path] = listed
        return None

    def _read_ahead(self, path: bytes) -> None:
        """Start fetching the small objects that follow ``path``, if the files are being read in the listing's order.

        A first copy reads them in that order, and would otherwise wait a round trip for each one.
        """
        following, running = self._listing.files_after(path, _READ_AHEAD), self._ahead
        wanted = [each for each in following if each[1].size <= _READ_AHEAD_BYTES] if path == self._expected else []
        self._ahead = {each: running.get(each) or self._threads.submit(self._get, *each) for each in wanted}
        self._expected = following[0][0] if following else b""

    def _get(self, path: bytes, listed: Stat) -> Opened:
        """Request the first part of an object, and return its status with a content that fetches the rest on demand."""
        options: Any = {"range": (0, _PART_BYTES)} if listed.size else None
        answer = obstore.get(self._client, self._key(path), options=options)
        meta, stat = answer.meta, _stat(answer.meta)
        if stat.inode == listed.inode:  # a listing has a more exact time than a header
            stat = file_stat(stat.size, listed.mtime_ns, stat.inode)
        # An empty object has no range to ask for, and may have become a large one since the listing.
        return Opened(stat, self._content(path, meta, bytes(answer.bytes()) if answer.range[1] <= _PART_BYTES else b""))

    def _content(self, path: bytes, meta: ObjectMeta, first: bytes) -> Iterator[bytes]:
        """Yield an object's content: the part ``first``, and then the rest with one request for each part.

        Raises OSError if the object is replaced between two parts.
        """
        yield first
        for start in range(len(first), meta["size"], _PART_BYTES):
            options: Any = {"range": (start, start + _PART_BYTES), "if_match": meta["e_tag"]}
            try:
                part = bytes(obstore.get(self._client, self._key(path), options=options).bytes())
            except _ERRORS as error:
                raise self._read_error(failure_of(error)) from None
            yield part

    def _read_error(self, failure: RequestFailure) -> Exception:
        """Choose the error for a failed read: Unavailable if the bucket is unreachable or throttles, or else OSError.

        An OSError makes only this object unreadable, because a failure of one object must not stop the others.
        """
        if failure.unreachable or failure.throttled:
            return self._unavailable("read", failure)
        changed = failure.absent or failure.status in {412, 416}
        return OSError(errno.EIO, "it changed while it was read" if changed else f"the bucket {failure.reason}")

    def _unavailable(self, verb: str, failure: RequestFailure) -> Unavailable:
        """Build the error for a bucket that cannot be listed or read. ``verb`` is "list" or "read"."""
        hint = "check the bucket's address and credentials in [[files]]; the stored files are kept"
        return Unavailable(f"cannot {verb} {self._url}: the bucket {failure.reason}", hint=hint)


def _stat(meta: ObjectMeta) -> Stat:
    """Convert an object's metadata to a `Stat`, with a hash of its ETag in the place of the inode."""
    # Azure quotes the tag in a header, but not in a listing.
    tag = hashlib.sha256((meta["e_tag"] or "").strip('"').encode()).digest()[:7]
    return file_stat(meta["size"], microseconds(meta["last_modified"]) * 1000, int.from_bytes(tag))


def _invalid_key(error: InvalidPathError) -> str:
    """Say for the user which key obstore has refused as an invalid path, if its error names the key."""
    key = _INVALID_KEY.search(str(error))
    return f"the key {shown(key[1].encode())} is no valid path" if key else "a key is no valid path"
