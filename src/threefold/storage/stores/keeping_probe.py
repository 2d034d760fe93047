"""Finds out whether a store keeps the objects that this site's own key deletes or overwrites.

An S3 bucket gets about a dozen requests. They change only one small object, which is deleted at the end. The right to
change a setting of the bucket is tested with a request whose body is no document, so that it fails even if it is
allowed. MinIO checks the permission before it parses the body (its cmd/bucket-*-handler*.go). AWS does not document
that order, so at other stores only a refusal is a definite answer.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import quote

from threefold.kernel.clock import Clock
from threefold.kernel.network.authorities import UnusableAuthorities
from threefold.kernel.network.http_client import Response
from threefold.storage.room import ROOM_HEADER
from threefold.storage.stores.address import StoreConfig, StoreLocation, location_of
from threefold.storage.stores.clients import signed_requests
from threefold.storage.stores.failures import RequestFailure, of_status
from threefold.storage.stores.keeping import (
    ATTACK_PAGE,
    GUIDE,
    BucketAnswers,
    Keeping,
    LifecycleRule,
    Right,
    judge_bucket,
    parse_rules,
    period_by_rules,
)
from threefold.storage.stores.s3_lock import S3Locks

_KEY: Final = "probe/keeping/version"  # always the same, so that interrupted probes leave one object at most
# It begins with a syntax error in XML, because MinIO answers plain text with an internal error.
_BODY: Final = b"<> Threefold tests what this key may do. This is no valid document.\n"
_OFTEN_WRITTEN: Final = "beacons/leader"
_VERSION_ID: Final = re.compile(rb"<VersionId>(?!null<)[^<]")
_UPLOAD_ID: Final = re.compile(rb"<UploadId>([^<]+)<")
_TIMEOUT_S: Final = 10.0
_MAX_RULES_BYTES: Final = 2**20
# MinIO removes all versions for this header, and asks only for s3:DeleteObject. Other stores ignore it.
_FORCE: Final = {"x-minio-force-delete": "true"}
# Deleting the lifecycle rules needs the same permission as changing them.
_SETTINGS: Final = {
    "versioning": "turn them off",
    "lifecycle": "change their lifecycle rules",
    "policy": "change the bucket's policy",
    "acl": "change the bucket's ACL",
}
_REFUSALS: Final = frozenset({"AccessDenied", "AccessControlListNotSupported", "MethodNotAllowed", "NotImplemented"})
_NO_VERSIONS: Final = "has no versions, so this site's key can delete its copies; [locks] misses the newest saves"


async def keeping_of(config: StoreConfig, clock: Clock) -> Keeping:
    """Test what a store does with deleted objects. A failure of the store is part of the answer, and is not raised."""
    if config.as_of is not None:
        return Keeping(store=config.name, keeps=None, why="is not tested while it is read as of an earlier time")
    if config.kind.has_keeper:
        from threefold.storage.stores.sftp.kept import keeping_of_server  # noqa: PLC0415 - SSH is slow to import

        return await keeping_of_server(config, clock)

    if not config.kind.speaks_s3:
        why = "is at a provider whose protection of deleted objects cannot be tested"
        return Keeping(store=config.name, keeps=None, why=why, hint=f"see {config.kind.guide}")
    try:
        bucket = _probe_of(config)
    except UnusableAuthorities as error:
        why = f"is not used: {error.message}"
        return Keeping(store=config.name, keeps=None, answered=False, why=why, hint=error.hint)
    if bucket is None:
        why = "can be tested only with an access key, and without a proxy or extra headers"
        return Keeping(store=config.name, keeps=None, why=why, hint=f"compare the bucket and its rights with {GUIDE}")

    try:
        return await bucket.run()
    except _NoAnswer as error:
        return Keeping(store=config.name, keeps=None, answered=False, why=error.failure.reason, hint=error.failure.hint)


async def late_freeing(configs: Iterable[StoreConfig], clock: Clock) -> dict[str, Keeping]:
    """Find the stores on which a deleted object is known to take room for a while, whether or not they keep.

    This writes nothing, and tests no right. So it also works on a full store, and in a dry run.
    """

    async def ask(config: StoreConfig) -> Keeping | None:
        if config.kind.has_keeper:
            answer = await keeping_of(config, clock)
            return answer if answer.keeps or answer.kept_bytes else None
        try:
            bucket = _probe_of(config)
            return await bucket.period() if bucket else None
        except (_NoAnswer, UnusableAuthorities):
            return None

    return {each.store: each for each in await asyncio.gather(*map(ask, configs)) if each}


def _probe_of(config: StoreConfig) -> _BucketProbe | None:
    """Return the probe of an S3 bucket, or None if its settings allow no signed requests."""
    place = location_of(config)
    client = signed_requests(config, place)
    return _BucketProbe(config.name, client, place) if client else None


class _NoAnswer(Exception):
    """A request has failed in a way that says nothing about the key's rights (invariant 7)."""

    def __init__(self, failure: RequestFailure) -> None:
        super().__init__(failure.reason)
        self.failure = failure


class _BucketProbe:
    """The requests to one S3 bucket. All methods raise `_NoAnswer`."""

    def __init__(self, store: str, client: S3Locks, place: StoreLocation) -> None:
        self._store = store
        self._client = client
        self._bucket = place.bucket
        self._root = f"{place.prefix}/" if place.prefix else ""
        self._key = self._root + _KEY

    async def run(self) -> Keeping:
        """Write and delete the test object, and find out whether its version stays and what could remove it."""
        written = _required(await self._send("PUT", self._key, body=_BODY))
        deleted = await self._send("DELETE", self._key, headers=_FORCE)
        if isinstance(deleted, RequestFailure):  # MinIO refuses the header in a bucket with Object Lock
            deleted = _required(await self._send("DELETE", self._key))
        version = _version_query(written)
        if not version:
            return self._without_versions(written)

        read = await self._send("GET", self._key, version)
        listed = await self._newest_version(_KEY)
        is_minio = written.headers.get("server", "").startswith("MinIO")
        dangers = {"delete them": await self._deletes_versions(version, _version_query(deleted))}
        for setting, what in _SETTINGS.items():
            # One such right decides, and each further refusal would be one more entry in an audit log.
            if Right.GRANTED not in dangers.values():
                dangers[what] = await self._changes(setting, authorises_first=is_minio)

        found = BucketAnswers(
            root=self._root,
            dangers=dangers,
            force_deletes=is_minio and isinstance(read, RequestFailure) and read.status == 404,
            reads_versions=isinstance(read, Response) and isinstance(listed, Response),
            rules=await self._rules(),
            is_minio=is_minio,
            is_aws=written.headers.get("server") == "AmazonS3",
            begins_uploads=not is_minio and await self._begins_uploads(),
            bucket=self._bucket,
        )
        return judge_bucket(self._store, found)

    async def period(self) -> Keeping | None:
        """Read how long old versions stay. Returns None unless the leader's latest beacon has got a version."""
        listed = await self._newest_version(_OFTEN_WRITTEN)
        if isinstance(listed, RequestFailure) or not _VERSION_ID.search(listed.body):
            return None
        return period_by_rules(self._store, self._root, await self._rules())

    async def _newest_version(self, key: str) -> Response | RequestFailure:
        """List the newest version of one of the store's keys."""
        return await self._send("GET", "", f"max-keys=1&prefix={quote(self._root + key, safe='')}&versions=")

    def _without_versions(self, written: Response) -> Keeping:
        """Return the answer for a store that has given the test object no version."""
        hint = f"if its provider has versions, set the bucket up as in {GUIDE}"
        if ROOM_HEADER in written.headers:
            hint = f"`threefold storage serve` cannot keep; use that server over SFTP ({ATTACK_PAGE})"
        return Keeping(store=self._store, keeps=False, why=_NO_VERSIONS, hint=hint)

    async def _deletes_versions(self, version: str, marker: str) -> Right:
        """Try to delete the test object's delete marker. A bucket's default retention would protect its version."""
        answer = await self._send("DELETE", self._key, marker or version)
        if isinstance(answer, RequestFailure):
            return Right.DENIED if answer.code in _REFUSALS else Right.UNCLEAR
        await self._send("DELETE", self._key, version)  # the object is visible again
        return Right.GRANTED

    async def _changes(self, setting: str, *, authorises_first: bool) -> Right:
        """Ask to replace a setting of the bucket by an invalid document."""
        answer = await self._send("PUT", "", f"{setting}=", body=_BODY)
        if isinstance(answer, RequestFailure) and answer.code in _REFUSALS:
            return Right.DENIED
        return Right.GRANTED if authorises_first else Right.UNCLEAR

    async def _begins_uploads(self) -> bool:
        """Try to begin a multipart upload, and end it. AWS lets the key that has begun one end it."""
        answer = await self._send("POST", self._key, "uploads=")
        upload = _UPLOAD_ID.search(answer.body) if isinstance(answer, Response) else None
        if upload:
            await self._send("DELETE", self._key, f"uploadId={quote(upload[1], safe='-._~')}")
        return upload is not None

    async def _rules(self) -> tuple[LifecycleRule, ...] | None:
        """Return the bucket's lifecycle rules, or None if the key cannot read them."""
        answer = await self._send("GET", "", "lifecycle=")
        if isinstance(answer, RequestFailure):
            return () if answer.code == "NoSuchLifecycleConfiguration" else None
        return parse_rules(answer.body)

    async def _send(
        self, method: str, key: str, query: str = "", *, headers: dict[str, str] | None = None, body: bytes = b""
    ) -> Response | RequestFailure:
        """Send one request, and return its response or the store's refusal. An empty ``key`` addresses the bucket."""
        answer = await self._client.send(
            method, key, query, headers or {}, body, _TIMEOUT_S, max_bytes=_MAX_RULES_BYTES
        )
        if isinstance(answer, RequestFailure):
            raise _NoAnswer(answer)
        if answer.accepted:
            return answer
        failure = of_status(answer.status, answer.body.decode(errors="replace"))
        if failure.code in _REFUSALS or (failure.status in {400, 404} and failure.code != "RequestTimeout"):
            return failure
        raise _NoAnswer(failure)


def _required(answer: Response | RequestFailure) -> Response:
    """Return the response to a request that every usable store accepts."""
    if isinstance(answer, RequestFailure):
        raise _NoAnswer(answer)
    return answer


def _version_query(response: Response) -> str:
    """Return the query that names the version which a request has added, or "" if it has added none."""
    version = response.headers.get("x-amz-version-id", "")
    return "" if version in {"", "null"} else f"versionId={quote(version, safe='-._~')}"
