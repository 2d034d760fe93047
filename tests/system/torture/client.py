"""An S3 client with one connection and no retries. It signs requests like the clients of the storage server."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from urllib.parse import quote

from tests.support.waiting import HANG_S
from tests.system.torture.server import KEY, SECRET
from threefold.kernel.protocols import frames
from threefold.kernel.protocols.sigv4 import ALGORITHM, signing_key, string_to_sign

REGION = "khi"


class NotSent(Exception):
    """The connection failed, so the request had no effect."""


class NoResponse(Exception):
    """There was no complete response, so it is unknown whether the request had an effect."""


@dataclass(frozen=True, slots=True)
class Response:
    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def etag(self) -> str:
        return self.headers["etag"].strip('"')


class Client:
    """Sends one request at a time."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._stream: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def request(
        self,
        method: str,
        path: str,
        query: Mapping[str, str] | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        body: bytes = b"",
    ) -> Response:
        """Sends a request. ``path``: the bucket and the key. Raises NotSent, NoResponse."""
        if self._stream is None:
            try:
                self._stream = await asyncio.open_connection("127.0.0.1", self._port, limit=1 << 22)
            except OSError:
                raise NotSent from None
        reader, writer = self._stream
        try:
            async with asyncio.timeout(HANG_S):
                writer.write(self._request(method, path, query or {}, headers or {}, body))
                await writer.drain()
                return await self._answer(reader, method)
        except (OSError, EOFError, TimeoutError, asyncio.LimitOverrunError):
            self.close()
            raise NoResponse from None
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        if self._stream is not None:
            self._stream[1].transport.abort()
            self._stream = None

    def _request(
        self, method: str, path: str, query: Mapping[str, str], headers: Mapping[str, str], body: bytes
    ) -> bytes:
        now, digest = f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}", hashlib.sha256(body).hexdigest()
        target = quote(path, safe="/-._~")
        query_string = "&".join(
            f"{quote(name, safe='')}={quote(value, safe='-._~')}" for name, value in sorted(query.items())
        )
        all_headers = {"host": f"127.0.0.1:{self._port}", "x-amz-date": now, "x-amz-content-sha256": digest, **headers}
        names = sorted(all_headers)
        scope = f"{now[:8]}/{REGION}/s3/aws4_request"
        text = string_to_sign(method, target, query_string, all_headers, names, payload=digest, scope=scope)
        signature = hmac.digest(signing_key(SECRET, now[:8], REGION, "s3"), text.encode(), "sha256").hex()
        all_headers["authorization"] = (
            f"{ALGORITHM} Credential={KEY}/{scope}, SignedHeaders={';'.join(names)}, Signature={signature}"
        )
        all_headers["content-length"] = str(len(body))
        lines = "".join(f"{name}: {value}\r\n" for name, value in all_headers.items())
        return f"{method} {target}{'?' if query_string else ''}{query_string} HTTP/1.1\r\n{lines}\r\n".encode() + body

    async def _answer(self, reader: asyncio.StreamReader, method: str) -> Response:
        head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
        status_line, *lines = head.rstrip("\r\n").split("\r\n")
        headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
        length = 0 if method == "HEAD" else int(headers.get("content-length", 0))
        body = await reader.readexactly(length)
        if headers.get("connection") == "close":
            self.close()
        return Response(int(status_line.split(" ")[1]), headers, body)


class FrameClient(Client):
    """Creates objects of one bucket through a frame stream."""

    def __init__(self, port: int, bucket: str) -> None:
        super().__init__(port)
        self._bucket = bucket

    async def open(self) -> None:
        if self._stream is None:
            day, headers = f"{datetime.now(UTC):%Y%m%d}", {"connection": "upgrade", "upgrade": frames.PROTOCOL}
            response = await self.request("GET", f"/{self._bucket}/", {"frames": ""}, headers=headers)
            nonce, self._number = response.headers[frames.NONCE_HEADER], 0
            self._session = frames.session_key(signing_key(SECRET, day, REGION, "s3"), self._bucket, nonce)

    async def create(self, objects: list[tuple[str, bytes]]) -> list[bool]:
        """Sends the frames together. Returns for each whether it created its object. Raises NoResponse."""
        reader, writer = self._stream
        tags, data = [], b""
        for key, body in objects:
            tags.append(frames.tag(self._session, self._number, key.encode(), hashlib.sha256(body).digest()))
            data += frames.HEAD.pack(len(body), len(key.encode()), tags[-1]) + key.encode() + body
            self._number += 1
        try:
            async with asyncio.timeout(HANG_S):
                writer.write(data)
                answers = [await reader.readexactly(frames.ANSWER_BYTES) for _ in tags]
        except (OSError, EOFError):
            self.close()
            raise NoResponse from None
        return [tag + frames.CREATED in answers for tag in tags]
