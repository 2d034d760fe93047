"""Multipart uploads. Parts arrive in any order, are written to files, and become one object when the upload completes.

    uploads/{32 hexadecimal digits}/{part number}-{16 hexadecimal digits}

Only a completed upload is durable. So parts are not synced, and a restart of the server ends all uploads: the client
gets NoSuchUpload and starts again, as after an upload has expired.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from threefold.kernel.clock import Clock
from threefold.storage.server.blobs import BlobWriter
from threefold.storage.server.durable_io import make_folder
from threefold.storage.server.engine import Engine
from threefold.storage.server.http import IncomingRequest
from threefold.storage.server.object_metadata import BLOCK_BYTES, CatalogEntry
from threefold.storage.server.payload import (
    Payload,
    composite_checksum,
    encoded_checksum,
    receive_into_file,
    start_checksum,
)
from threefold.storage.server.s3 import Precondition, S3Error, bad_request, slow_down

PARTS_MAX = 10_000
UPLOADS_MAX = 1_000
EXPIRES_AFTER_S = 24 * 3600.0


def no_such_upload() -> S3Error:
    """Build the error 404 for a multipart upload that does not exist or has ended."""
    return S3Error(404, "NoSuchUpload", "the upload does not exist: it was completed, aborted, or the server restarted")


@dataclass(frozen=True, slots=True)
class UploadedPart:
    """One received part of a multipart upload, in a file of its own."""

    path: Path
    size: int
    etag: str
    checksums: Mapping[str, bytes] = field(default_factory=dict)  # by kind, those that the client sent


@dataclass(slots=True)
class MultipartUpload:
    """One upload; ``used`` is when it was last touched (monotonic seconds)."""

    upload_id: str
    bucket: str
    key: str
    folder: Path
    attributes: bytes
    lock: tuple[str, int]
    used: float
    parts: dict[int, UploadedPart] = field(default_factory=dict)


class MultipartUploads:
    """All uploads in progress."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._uploads: dict[str, MultipartUpload] = {}

    @classmethod
    def open(cls, data_dir: Path) -> MultipartUploads:
        """Start with no uploads and an empty folder for their parts, deleting those that an earlier process left."""
        folder = data_dir / "uploads"
        shutil.rmtree(folder, ignore_errors=True)
        make_folder(folder)
        return cls(folder)

    def begin(self, bucket: str, key: str, *, attributes: bytes, lock: tuple[str, int], now: float) -> MultipartUpload:
        """Register a new upload with a random id and a folder for its parts. Raises S3Error if there are too many."""
        if len(self._uploads) >= UPLOADS_MAX:
            raise slow_down()
        upload_id = os.urandom(16).hex()
        folder = self._folder / upload_id
        folder.mkdir(mode=0o700)
        upload = MultipartUpload(upload_id, bucket, key, folder, attributes, lock, now)
        self._uploads[upload_id] = upload
        return upload

    def find(self, bucket: str, key: str, upload_id: str, now: float) -> MultipartUpload:
        """Return an upload in progress and postpone its expiry. Raises S3Error if this key has no such upload."""
        upload = self._uploads.get(upload_id)
        if upload is None or (upload.bucket, upload.key) != (bucket, key):
            raise no_such_upload()
        upload.used = now
        return upload

    def part_path(self, upload: MultipartUpload, number: int) -> Path:
        """Return a new, unique path for the file of the part ``number``. Raises S3Error for an invalid number."""
        if not 1 <= number <= PARTS_MAX:
            raise bad_request(f"invalid part number: use 1 to {PARTS_MAX}")
        return upload.folder / f"{number}-{os.urandom(8).hex()}"

    def add(self, upload: MultipartUpload, number: int, part: UploadedPart) -> UploadedPart | None:
        """Add a part and return the part that it replaces. Raises S3Error if the upload has ended in the meantime."""
        if self._uploads.get(upload.upload_id) is not upload:
            raise no_such_upload()
        before = upload.parts.get(number)
        upload.parts[number] = part
        return before

    def take(self, upload: MultipartUpload, named: list[tuple[int, str]]) -> list[UploadedPart]:
        """End an upload, and return its ``named`` parts, given by number and ETag, so that the caller can join them.

        Raises S3Error, and keeps the upload, if a part is missing or the numbers are not ascending.
        """
        numbers = [number for number, _ in named]
        if numbers != sorted(set(numbers)):
            raise bad_request("the parts are not in ascending order", "InvalidPartOrder")
        parts = []
        for number, etag in named:
            part = upload.parts.get(number)
            if part is None or part.etag != etag:
                raise bad_request(f"part {number} was not uploaded, or has another ETag", "InvalidPart")
            parts.append(part)
        self._uploads.pop(upload.upload_id, None)
        return parts

    def restore(self, upload: MultipartUpload) -> None:
        """Undo `take` after joining failed. The parts still exist, so the client can retry."""
        self._uploads[upload.upload_id] = upload

    def end(self, upload: MultipartUpload) -> Path:
        """End the upload and return its folder, which the caller removes."""
        self._uploads.pop(upload.upload_id, None)
        return upload.folder

    def expired(self, now: float) -> list[MultipartUpload]:
        """Return the uploads that have not been used for `EXPIRES_AFTER_S`."""
        return [upload for upload in self._uploads.values() if now - upload.used > EXPIRES_AFTER_S]


class Multipart:
    """The four operations of S3's multipart upload: begin, add a part, complete and abort."""

    def __init__(self, engine: Engine, clock: Clock, object_bytes_max: int) -> None:
        """Open the uploads in the engine's data folder. ``object_bytes_max`` limits the size of an object."""
        self._engine = engine
        self._clock = clock
        self._object_bytes_max = object_bytes_max
        self._uploads = MultipartUploads.open(engine.data_dir)

    async def begin(self, bucket: str, key: str, *, attributes: bytes, lock: tuple[str, int]) -> str:
        """Start an upload and return its id. Removes expired uploads first."""
        self._engine.bucket(bucket)
        self._engine.check_room(0)
        now = self._clock.monotonic()
        for expired in self._uploads.expired(now):
            await self._remove(self._uploads.end(expired))
        return self._uploads.begin(bucket, key, attributes=attributes, lock=lock, now=now).upload_id

    async def add(
        self, bucket: str, key: str, upload_id: str, number: int, request: IncomingRequest, payload: Payload
    ) -> str:
        """Receive a part and return its ETag."""
        upload = self._uploads.find(bucket, key, upload_id, self._clock.monotonic())
        path = self._uploads.part_path(upload, number)
        try:
            with path.open("wb", buffering=0) as file:
                size = await receive_into_file(
                    request,
                    payload,
                    lambda data: _write(file.fileno(), data),
                    self._engine,
                    bytes_max=self._object_bytes_max,
                )
            sha256 = payload.finish()
            part = UploadedPart(path, size, sha256.hex(), payload.checksums)
            before = self._uploads.add(upload, number, part)
        except BaseException:
            path.unlink(missing_ok=True)
            raise
        if before is not None:
            await self._engine.blobs.run_in_thread(before.path.unlink, missing_ok=True)
        return part.etag

    async def complete(
        self,
        bucket: str,
        key: str,
        upload_id: str,
        named: list[tuple[int, str]],
        condition: Precondition,
        expected: Mapping[str, str],
    ) -> CatalogEntry:
        """Join the ``named`` parts of an upload, given by number and ETag, into one durable object.

        ``expected`` has the client's checksums of the whole object, by kind.
        """
        upload = self._uploads.find(bucket, key, upload_id, self._clock.monotonic())
        size = sum(part.size for part in upload.parts.values())
        if size > self._object_bytes_max:
            raise bad_request(f"the object is larger than {self._object_bytes_max} bytes", "EntityTooLarge")
        await self._engine.admit(bucket, key, condition, size)
        parts = self._uploads.take(upload, named)
        writer = await self._engine.blobs.run_in_thread(self._engine.blobs.create)
        try:
            sha256 = await self._engine.blobs.run_in_thread(_join, parts, writer, expected)
            entry = await self._engine.put_file(
                bucket, key, writer, sha256=sha256, condition=condition, attributes=upload.attributes, lock=upload.lock
            )
        except (S3Error, OSError):
            await self._engine.blobs.run_in_thread(writer.abandon)
            self._uploads.restore(upload)
            raise
        await self._remove(upload.folder)
        return entry

    async def abort(self, bucket: str, key: str, upload_id: str) -> None:
        """End an upload without creating its object, and delete its parts."""
        upload: MultipartUpload = self._uploads.find(bucket, key, upload_id, self._clock.monotonic())
        await self._remove(self._uploads.end(upload))

    async def _remove(self, folder: Path) -> None:
        """Delete the folder with the parts of an upload that has ended, and ignore errors."""
        await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)


def _join(parts: list[UploadedPart], writer: BlobWriter, expected: Mapping[str, str]) -> bytes:
    """Copy the parts of an upload into ``writer``, and return the SHA-256 of the whole object.

    Raises S3Error if one of the ``expected`` checksums does not match.
    """
    sha256 = hashlib.sha256()
    running = {kind: start_checksum(kind) for kind, value in expected.items() if "-" not in value}
    for part in parts:
        with part.path.open("rb", buffering=0) as file:
            while block := file.read(BLOCK_BYTES):
                sha256.update(block)
                for checksum in running.values():
                    checksum.update(block)
                writer.write(block)
    for kind, value in expected.items():
        if kind in running:
            found = encoded_checksum(running[kind].digest())
        elif all(kind in part.checksums for part in parts):
            found = composite_checksum(kind, (part.checksums[kind] for part in parts))
        else:
            raise bad_request(f"the parts were uploaded without {kind}", "InvalidRequest")
        if found != value:
            raise bad_request(f"the object's {kind} does not match the one in the request", "BadDigest")
    return sha256.digest()


def _write(fd: int, data: bytes) -> None:
    """Write all of ``data`` to a part's file, and continue after a partial write."""
    view = memoryview(data)
    while view:
        view = view[os.write(fd, view) :]
