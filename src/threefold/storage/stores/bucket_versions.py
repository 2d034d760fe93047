"""Lists and reads the versions of objects in an S3 bucket, and puts new ones on top of them.

In a bucket with versions, a delete adds a *delete marker*, and an overwrite adds a version. Both hide the earlier
versions from every other module. No request here removes a version. obstore cannot list versions, so the requests are
signed as those of retention locks are (s3_lock.py).

Unlike an `ObjectStore`, this class repeats failed requests, and then raises an error that names a missing permission.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import aclosing
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import count
from typing import Final, TypeVar
from urllib.parse import quote, unquote_plus
from xml.etree import ElementTree as ET

from threefold.kernel.errors import Unavailable
from threefold.kernel.network.http_client import Response
from threefold.kernel.output.notes import Waiting
from threefold.storage.kinds import leads_to_objects
from threefold.storage.stores.address import StoreConfig, location_of
from threefold.storage.stores.clients import signed_requests
from threefold.storage.stores.connecting.caller import CALLER
from threefold.storage.stores.failures import NO_STORE, RequestFailure, of_status
from threefold.storage.stores.keeping import LifecycleRule, kept_days, parse_rules
from threefold.storage.stores.object_version import History, ObjectVersion, with_true_dates
from threefold.storage.stores.s3_lock import S3Locks

T = TypeVar("T")

PAGE_VERSIONS: Final = 1000
MAX_ENTERED_FOLDERS: Final = 500  # by one walk. Each costs a request, and an attacker adds 1,000 with one
PAGES_PER_NOTE: Final = 100
_PART_COUNT: Final = re.compile(r"-\d+\W*$")  # ends the ETag of a multipart upload
_MAX_PAGE_BYTES: Final = 16 * 2**20
_MAX_ERROR_BYTES: Final = 65536
_PAUSES_S: Final = (0.2, 1.0, 3.0)
_FINAL_STATUSES: Final = frozenset({301, 302, 307, 308, 400, 401, 403, 404, 405, 412, 416, 501})
_UNREADABLE: Final = frozenset(
    {"NoSuchVersion", "NoSuchKey", "InvalidObjectState", "InvalidRequest", "InvalidArgument"}
)


class NoVersions(Unavailable, kind="Unavailable"):
    """The store has no versions that Threefold has locked, so it hides nothing that Threefold can restore."""


class RequestFailed(Unavailable, kind="Unavailable"):
    """A request about versions has failed, and is not retried any further. ``failure`` is its last answer."""

    def __init__(self, store: str, permission: str, failure: RequestFailure) -> None:
        """Build the message for ``failure``. If access was denied, it names ``permission`` as the missing one."""
        if failure.code == "AccessDenied":
            hint = f"allow {permission}, or use an administrator's access key (docs/howto/stores/aws-s3.md)"
            super().__init__(f"the access key of {store} lacks the permission {permission}", hint=hint)
        else:
            super().__init__(f"{store} {failure.reason}", hint=failure.hint or "run the command again")
        self.failure = failure

    @property
    def is_denied(self) -> bool:
        """Return whether the request failed because a permission is missing.

        For a read, that can be the permission for a KMS key which an attacker has chosen.
        """
        return self.failure.code == "AccessDenied"

    @property
    def is_unreadable(self) -> bool:
        """Return whether the version is gone, archived, or encrypted with a key of its writer.

        An attacker can write such versions.
        """
        return self.failure.code in _UNREADABLE or self.failure.code.startswith("KMS")


@dataclass(slots=True)
class BucketFolder:
    """The objects and the subfolders directly below a prefix of a bucket, sorted by key.

    The names in ``folders`` are whole prefixes, and end with "/". All names before ``reached`` have been listed.
    """

    histories: list[History] = field(default_factory=list)
    folders: list[str] = field(default_factory=list)
    reached: str = ""


class BucketVersions:
    """Lists, reads and adds the object versions below one store's prefix.

    All methods raise RequestFailed if a request fails after its retries.
    """

    def __init__(self, config: StoreConfig, *, retries: bool = True, until: datetime | None = None) -> None:
        """Prepare signed requests to the store, without connecting. Listings omit the versions from ``until`` on.

        Raises BadInput for invalid settings, NoVersions for Azure and Google, and Unavailable if the settings allow no
        signed request.
        """
        place = location_of(config)
        if not config.kind.speaks_s3:
            raise NoVersions(config.kind.no_versions)
        client = signed_requests(config, place)
        if client is None or not config.secret_access_key:
            raise Unavailable(
                f"the versions on {config.name} can be read only with an access key, and without a proxy",
                hint=f"give the store its access_key_id and secret_access_key (with --store: {config.name}_KEY and "
                f"{config.name}_SECRET), and add its address to NO_PROXY",
            )
        self.name = config.name
        self.pages = 0  # of listings, received so far
        self._until = until
        self._client: S3Locks = client
        self._root = f"{place.prefix}/" if place.prefix else ""
        self._timeout_s = config.bulk_timeout
        self._pauses_s = _PAUSES_S if retries else ()

    async def folder(self, prefix: str, *, after: str = "") -> BucketFolder:
        """List the versions of the keys that begin with ``prefix`` and sort after ``after``, up to the next "/".

        Deeper keys appear only as the names of their folders. Raises NoVersions if the store keeps no versions.
        """
        whole = BucketFolder()
        async for part in self._parts(prefix, after):
            whole.histories += part.histories
            whole.folders += part.folders
        return BucketFolder(sorted(whole.histories, key=lambda each: each[0].key), sorted(set(whole.folders)))

    async def walk(
        self, prefix: str, *, after: str = "", skipped: Callable[[str], bool] = lambda _: False
    ) -> AsyncGenerator[History]:
        """Yield the histories in and below a folder whose keys follow ``after``, in their order.

        It lists only as far as the caller reads, and leaves out the folders that are ``skipped``. It also leaves out
        what only an attacker can add: versions with a false date, and names that have nothing but delete markers.
        """
        async with aclosing(self._walk(prefix, after, skipped, set())) as histories:
            async for listed in histories:
                history = with_true_dates(listed)
                if not all(each.is_marker for each in history):
                    yield history

    async def _walk(
        self, prefix: str, after: str, skipped: Callable[[str], bool], entered: set[str]
    ) -> AsyncGenerator[History]:
        """Yield all histories for `walk`. It enters no folder that Threefold cannot have written."""
        entered.add(prefix)
        name, slash, _ = after.removeprefix(prefix).partition("/")
        around = prefix + name + slash if slash and after.startswith(prefix) else ""
        if around and not skipped(around):
            async for history in self._walk(around, after, skipped, entered):
                yield history

        async for part in self._parts(prefix, after if after > prefix else ""):
            histories = {each[0].key: each for each in part.histories}
            for key in sorted([*histories, *part.folders]):
                if key in histories:
                    yield histories[key]
                elif key > after and key not in entered and leads_to_objects(key[:-1]) and not skipped(key):
                    is_flat = len(entered) >= MAX_ENTERED_FOLDERS
                    deeper = self._rest(prefix, key, skipped) if is_flat else self._walk(key, "", skipped, entered)
                    async for history in deeper:
                        yield history
                    if is_flat:
                        return

    async def _rest(self, prefix: str, after: str, skipped: Callable[[str], bool]) -> AsyncGenerator[History]:
        """Yield what `_walk` would yield after a name, from one listing of all folders."""
        async for part in self._parts(prefix, after, is_flat=True):
            for history in part.histories:
                folder = history[0].key.rpartition("/")[0]
                if leads_to_objects(folder) and not skipped(f"{folder}/"):
                    yield history

    async def _parts(self, prefix: str, after: str, *, is_flat: bool = False) -> AsyncGenerator[BucketFolder]:
        """Yield a folder page by page. The last key of a page waits for the next one, which can have more of it.

        A listing that ``is_flat`` has the keys of all deeper folders too.
        """
        versions: dict[str, dict[str, ObjectVersion]] = {}
        markers = {"key-marker": self._root + after} if after else {}
        for pages in count(1):
            page = await self._page(prefix, markers, is_flat=is_flat)
            if pages % PAGES_PER_NOTE == 0:
                listed = f"{pages * PAGE_VERSIONS:,} versions and delete markers"
                CALLER.get().note(Waiting(f"{self.name} has listed {listed} in {prefix or '/'}"))
            for each in page.versions(self._root):
                of_key = versions.setdefault(each.key, {})
                if self._until is None or each.at < self._until:
                    of_key[each.id] = each
            folders = [each.removeprefix(self._root) for each in page.folders()]
            following = page.next_markers()
            if following is not None and (not following or following == markers):
                raise self._failed("s3:ListBucketVersions", RequestFailure("does not continue its listing of versions"))

            last = max([*versions, *folders], default="") if following else ""
            complete = [list(versions.pop(key).values()) for key in sorted(versions) if key != last]
            yield BucketFolder(
                [_oldest_first(each) for each in complete if each and each[0].key > after], folders, last
            )
            if following is None:
                return
            markers = following

    async def tree(self, prefix: str) -> list[History]:
        """List the versions of all keys in a folder and in all folders below it.

        Each folder is listed separately, because SeaweedFS can omit keys from one listing of several folders.
        """
        histories: list[History] = []
        waiting = [prefix]
        while waiting:
            found = await self.folder(listed := waiting.pop())
            histories += found.histories
            waiting += [each for each in found.folders if each != listed]
        return sorted(histories, key=lambda each: each[0].key)

    async def history(self, key: str) -> History:
        """Return the versions of one key, the oldest first. The result is empty if the store does not know the key."""
        async with aclosing(self._parts(key, "")) as parts:
            async for part in parts:
                history = next((each for each in part.histories if each[0].key == key), ())
                if history or part.reached > key:  # any number of longer names may follow
                    return history
        return ()

    async def last_written(self, key: str) -> datetime | None:
        """Return when a key got its current version, with one request. None if it is absent or deleted."""
        versions = (await self._page(key, {})).versions(self._root)
        return next((each.at for each in versions if each.key == key and each.is_current and not each.is_marker), None)

    async def complete_since(self, *, with_disabled: bool = False) -> datetime | None:
        """Return the earliest time whose versions the lifecycle rules still keep, or None if they set no limit.

        ``with_disabled`` also counts the disabled rules: the bucket does not tell until when they have worked.
        Raises NoVersions for a bucket whose objects have no version ids. This changes nothing in the bucket.
        """
        # If versions were turned on later, `format` has none until it is deleted, but the beacons have.
        for prefix in ("format", "beacons/"):
            if any(each.id != "null" for each in (await self._page(prefix, {})).versions(self._root)):
                break
        else:
            raise NoVersions("it has no versions of these objects")

        async def request() -> tuple[LifecycleRule, ...] | RequestFailure:
            """Try once to read the rules. A key that may not read them learns no limit."""
            answer = await self._send("GET", None, "lifecycle=", {}, max_bytes=_MAX_PAGE_BYTES)
            if isinstance(answer, RequestFailure):
                return () if answer.status in _FINAL_STATUSES else answer
            return parse_rules(answer.body, with_disabled=with_disabled) or ()

        days = kept_days(await self._repeat("s3:GetLifecycleConfiguration", request), self._root)
        return None if days is None else self._client.clock.now() - timedelta(days=days)

    async def read(self, version: ObjectVersion, *, start: int = 0, length: int | None = None) -> bytes:
        """Read a version, or up to ``length`` bytes of it from ``start``."""
        size = version.size - start if length is None else min(length, version.size - start)
        if size <= 0:
            return b""
        headers = {} if size == version.size else {"range": f"bytes={start}-{start + size - 1}"}

        async def request() -> bytes | RequestFailure:
            """Try once to read the version. A body that is too short counts as a failure."""
            query = _query({"versionId": version.id})
            answer = await self._send("GET", version.key, query, headers, max_bytes=size)
            if isinstance(answer, RequestFailure):
                return answer
            if start and answer.status != 206:
                return RequestFailure("ignores the range of a read")
            return answer.body[:size] if len(answer.body) >= size else RequestFailure("sent an incomplete response")

        return await self._repeat("s3:GetObjectVersion", request)

    async def confirm(self, version: ObjectVersion, body: bytes) -> None:
        """Check that a second read of a version gives ``body`` again. Raises RequestFailed."""
        if await self.read(version) != body:
            failure = RequestFailure(f"gave different replies for {version.key}")
            raise RequestFailed(self.name, "s3:GetObjectVersion", failure)

    async def is_locked(self, version: ObjectVersion) -> bool:
        """Return whether a retention lock protects this version now."""
        key = self._root + version.key
        until = await self._repeat(
            "s3:GetObjectRetention", lambda: self._client.locked_until(key, self._timeout_s, version.id)
        )
        return until is not None and until > self._client.clock.now()

    async def put_on_top(self, key: str, body: bytes, *, replaces: bool) -> None:
        """Write ``body`` as the current version of the key, and keep all earlier versions.

        ``replaces`` is true if the key has a current version that is no delete marker. A policy may
        permit only conditional creates. So if the overwrite is denied, this adds a delete
        marker first, and then creates the object.
        """
        if replaces:
            try:
                await self._put(key, body, {})
            except RequestFailed as error:
                if not error.is_denied:
                    raise
                await self.hide(key)
            else:
                return
        try:
            await self._put(key, body, {"if-none-match": "*"})
        except RequestFailed as error:  # a repeated request finds the object of the first one
            if not error.failure.exists or await self.read((await self.history(key))[-1]) != body:
                raise

    async def hide(self, key: str) -> None:
        """Hide the key's versions by putting a delete marker on top of them.

        The caller has checked `keeps_versions`, because in a bucket without versions this deletes the object.
        """
        await self._repeat("s3:DeleteObject", lambda: self._send("DELETE", key, "", {}))

    async def keeps_versions(self, key: str) -> bool:
        """Find out whether the bucket keeps versions: overwrite the small object ``key``, and look for a version id."""
        return (await self._put(key, b"", {})).headers.get("x-amz-version-id", "null") not in {"", "null"}

    async def _put(self, key: str, body: bytes, headers: dict[str, str]) -> Response:
        """Write an object with the given extra headers, with retries, and return the store's response."""
        return await self._repeat("s3:PutObject", lambda: self._send("PUT", key, "", headers, body))

    async def _page(self, prefix: str, markers: dict[str, str], *, is_flat: bool = False) -> _Page:
        """Fetch one page of the listing of versions below ``prefix``, from the position that ``markers`` names."""
        terms = {"versions": "", "prefix": self._root + prefix, "encoding-type": "url"}
        if not is_flat:
            terms["delimiter"] = "/"
        query = _query(terms | {"max-keys": str(PAGE_VERSIONS)} | markers)

        async def request() -> _Page | RequestFailure:
            """Try once to fetch and parse the page. Raises NoVersions if the store cannot list versions."""
            answer = await self._send("GET", None, query, {}, max_bytes=_MAX_PAGE_BYTES)
            if isinstance(answer, RequestFailure) and answer.status == 501:
                raise NoVersions("it keeps no versions, so a delete of a locked object fails and hides nothing")
            return answer if isinstance(answer, RequestFailure) else _Page.parse(answer.body)

        page = await self._repeat("s3:ListBucketVersions", request)
        self.pages += 1
        return page

    async def _send(
        self, method: str, key: str | None, query: str, headers: dict[str, str], body: bytes = b"", max_bytes: int = 0
    ) -> Response | RequestFailure:
        """Send one signed request, and return the response, or a Failure if its status is an error.

        A ``key`` of None addresses the bucket.
        """
        path, limit = "" if key is None else self._root + key, max(max_bytes, _MAX_ERROR_BYTES)
        answer = await self._client.send(method, path, query, headers, body, self._timeout_s, max_bytes=limit)
        if isinstance(answer, RequestFailure) or answer.accepted:
            return answer
        return of_status(answer.status, answer.body.decode(errors="replace"))

    async def _repeat(self, permission: str, request: Callable[[], Awaitable[T | RequestFailure]]) -> T:
        """Repeat ``request`` after short pauses until it succeeds, and return its result.

        Raises RequestFailed after the last attempt, or at once for a status that a retry would not change.
        ``permission`` is the S3 permission that the request needs, which the error names if access is denied.
        """
        pauses = list(self._pauses_s)
        while isinstance(answer := await request(), RequestFailure):
            if not pauses or answer.status in _FINAL_STATUSES:
                raise self._failed(permission, answer)
            await self._client.clock.sleep(pauses.pop(0))
        return answer

    def _failed(self, permission: str, failure: RequestFailure) -> RequestFailed:
        """Build the error for a request that is not retried again, and that needs the S3 ``permission``."""
        return RequestFailed(self.name, permission, failure)


class _Page:
    """One response to ListObjectVersions."""

    def __init__(self, root: ET.Element) -> None:
        """Wrap the parsed XML of the response, and note whether its keys are URL-encoded."""
        self._root = root
        self._encoded = root.findtext("{*}EncodingType") == "url"

    @classmethod
    def parse(cls, body: bytes) -> _Page | RequestFailure:
        """Parse the XML of a listing of versions.

        Returns a Failure if the listing or one of its versions is invalid.
        """
        try:
            page = cls(ET.fromstring(body))  # noqa: S314 - expat limits the expansion of entities
            if page._root.tag.endswith("ListVersionsResult"):
                list(page.versions(""))
                return page
        except (ET.ParseError, ValueError):
            pass
        return RequestFailure("sent an invalid listing of versions", hint=NO_STORE)

    def versions(self, prefix: str) -> Iterator[ObjectVersion]:
        """Yield the versions and delete markers of this page, with ``prefix`` removed from their keys."""
        for each in self._root:
            kind = each.tag.rpartition("}")[2]
            if kind in {"Version", "DeleteMarker"}:
                at = datetime.fromisoformat(each.findtext("{*}LastModified", ""))
                yield ObjectVersion(
                    key=self._key(each, "Key").removeprefix(prefix),
                    id=each.findtext("{*}VersionId") or "null",
                    at=at if at.tzinfo else at.replace(tzinfo=UTC),
                    size=int(each.findtext("{*}Size") or 0),
                    is_marker=kind == "DeleteMarker",
                    is_current=each.findtext("{*}IsLatest") == "true",
                    is_multipart=bool(_PART_COUNT.search(each.findtext("{*}ETag", ""))),
                )

    def folders(self) -> list[str]:
        """Return the subfolders (S3's common prefixes) that this page lists."""
        return [self._key(each, "Prefix") for each in self._root.findall("{*}CommonPrefixes")]

    def next_markers(self) -> dict[str, str] | None:
        """Return the query parameters that request the next page, or None if this is the last page."""
        if self._root.findtext("{*}IsTruncated") != "true":
            return None
        markers = {
            "key-marker": self._key(self._root, "NextKeyMarker"),
            "version-id-marker": self._root.findtext("{*}NextVersionIdMarker", ""),
        }
        return {name: value for name, value in markers.items() if value}

    def _key(self, element: ET.Element, name: str) -> str:
        """Return the key or prefix in the XML child ``name`` of ``element``, decoded if the listing is URL-encoded."""
        text = element.findtext(f"{{*}}{name}", "")
        return unquote_plus(text) if self._encoded else text


def _oldest_first(listed: list[ObjectVersion]) -> History:
    """Sort the versions of one key by their age, with the current version last.

    The listing has the newest version first, and that order decides between versions of the same second.
    """
    oldest_first = listed[::-1]
    return tuple(sorted(oldest_first, key=lambda each: (each.is_current, each.at)))


def _query(terms: dict[str, str]) -> str:
    """Build a query string in the canonical form that a signature needs: sorted and percent-encoded."""
    return "&".join(f"{name}={quote(value, safe='-._~')}" for name, value in sorted(terms.items()))
