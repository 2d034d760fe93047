"""The state of multipart uploads. Parts arrive in any order and become one object when the client completes the upload.

    uploads/{32 hexadecimal digits}/{part number}-{16 hexadecimal digits}

Only a completed upload is durable. So parts are not synced, and a restart of the server ends all uploads: the client
gets NoSuchUpload and starts again, as after an upload has expired.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from threefold.storage.server.disk import make_folder
from threefold.storage.server.s3 import S3Error, bad_request, slow_down

PARTS_MAX = 10_000
UPLOADS_MAX = 1_000
EXPIRES_AFTER_S = 24 * 3600.0


def no_such_upload() -> S3Error:
    """Build the error 404 for a multipart upload that does not exist or has ended."""
    return S3Error(404, "NoSuchUpload", "the upload does not exist: it was completed, aborted, or the server restarted")


@dataclass(frozen=True, slots=True)
class Part:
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
    parts: dict[int, Part] = field(default_factory=dict)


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

    def add(self, upload: MultipartUpload, number: int, part: Part) -> Part | None:
        """Add a part and return the part that it replaces. Raises S3Error if the upload has ended in the meantime."""
        if self._uploads.get(upload.upload_id) is not upload:
            raise no_such_upload()
        before = upload.parts.get(number)
        upload.parts[number] = part
        return before

    def take(self, upload: MultipartUpload, named: list[tuple[int, str]]) -> list[Part]:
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
