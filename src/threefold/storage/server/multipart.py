"""Handles multipart uploads: writes parts to files and joins them into one object. uploads.py tracks their state."""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
from collections.abc import Mapping
from pathlib import Path

from threefold.kernel.clock import Clock
from threefold.storage.server import checksums
from threefold.storage.server.blobs import BlobWriter
from threefold.storage.server.engine import Engine
from threefold.storage.server.entries import BLOCK_BYTES, CatalogEntry
from threefold.storage.server.messages import Request
from threefold.storage.server.payload import Payload
from threefold.storage.server.s3 import Precondition, S3Error, bad_request
from threefold.storage.server.transfer import receive
from threefold.storage.server.uploads import MultipartUpload, MultipartUploads, Part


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

    async def add(self, bucket: str, key: str, upload_id: str, number: int, request: Request, payload: Payload) -> str:
        """Receive a part and return its ETag."""
        upload = self._uploads.find(bucket, key, upload_id, self._clock.monotonic())
        path = self._uploads.part_path(upload, number)
        try:
            with path.open("wb", buffering=0) as file:
                size = await receive(
                    request,
                    payload,
                    lambda data: _write(file.fileno(), data),
                    self._engine,
                    bytes_max=self._object_bytes_max,
                )
            sha256 = payload.finish()
            part = Part(path, size, sha256.hex(), payload.checksums)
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


def _join(parts: list[Part], writer: BlobWriter, expected: Mapping[str, str]) -> bytes:
    """Copy the parts of an upload into ``writer``, and return the SHA-256 of the whole object.

    Raises S3Error if one of the ``expected`` checksums does not match.
    """
    sha256 = hashlib.sha256()
    running = {kind: checksums.start(kind) for kind, value in expected.items() if "-" not in value}
    for part in parts:
        with part.path.open("rb", buffering=0) as file:
            while block := file.read(BLOCK_BYTES):
                sha256.update(block)
                for checksum in running.values():
                    checksum.update(block)
                writer.write(block)
    for kind, value in expected.items():
        if kind in running:
            found = checksums.encoded(running[kind].digest())
        elif all(kind in part.checksums for part in parts):
            found = checksums.composite(kind, (part.checksums[kind] for part in parts))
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
