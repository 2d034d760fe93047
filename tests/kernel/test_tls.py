"""A server takes a renewed certificate without a restart, and warns before its certificate ends."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path

import pytest
from starlette.responses import PlainTextResponse

from tests.support.server_certificates import self_signed, served_certificate
from tests.support.virtual_time import virtual_time
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput
from threefold.kernel.network.tls import ServerCertificate
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.ui.web.web_server import serve_until_cancelled

__all__ = ["virtual_time"]  # a fixture
CLOCK = SystemClock()
DAY = timedelta(days=1)


def _write(folder: Path, begins: float = -1, ends: float = 90) -> tuple[Path, Path]:
    """Write a new certificate and its key. ``begins`` and ``ends``: in days from now."""
    folder.mkdir(exist_ok=True)
    files = folder / "tls.crt", folder / "tls.key"
    for file, content in zip(files, self_signed(CLOCK.now() + begins * DAY, CLOCK.now() + ends * DAY), strict=True):
        file.write_bytes(content)
    return files


@asynccontextmanager
async def _web_server(files: tuple[Path, Path]) -> AsyncIterator[int]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        task = asyncio.create_task(serve_until_cancelled(PlainTextResponse("served"), listener, files))
        try:
            yield listener.getsockname()[1]
        finally:
            await cancel_and_wait(task)


async def _served(port: int) -> bytes:
    return await asyncio.to_thread(served_certificate, port)


async def test_the_previous_certificate_is_served_until_both_new_files_are_complete(tmp_path: Path) -> None:
    certificate, key = files = _write(tmp_path / "live")
    old, (new, new_key) = certificate.read_bytes(), (file.read_bytes() for file in _write(tmp_path / "new"))
    async with _web_server(files) as port:
        assert await _served(port) == old
        for step in (
            certificate.unlink,
            *(lambda part=part: certificate.write_bytes(part) for part in (b"", new[:99])),
        ):
            step()
            assert await _served(port) == old
        certificate.write_bytes(new)
        assert await _served(port) == old
        key.write_bytes(new_key)
        assert await _served(port) == new


async def test_a_changed_link_counts_and_an_open_connection_continues(tmp_path: Path) -> None:
    """The layout is that of a secret in Kubernetes."""
    (old, _), (new, _) = _write(tmp_path / "..1"), _write(tmp_path / "..2")
    (tmp_path / "..data").symlink_to("..1")
    files = tmp_path / "tls.crt", tmp_path / "tls.key"
    for file in files:
        file.symlink_to(f"..data/{file.name}")
    async with _web_server(files) as port:
        trusted = ssl.create_default_context(cafile=old)
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=trusted, server_hostname="localhost")
        (tmp_path / "..new").symlink_to("..2")
        (tmp_path / "..new").replace(tmp_path / "..data")
        assert await _served(port) == new.read_bytes()
        writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert (await reader.readuntil(b"served")).startswith(b"HTTP/1.1 200")
        writer.close()


@pytest.mark.parametrize(("begins", "ends"), [(1, 90), (-90, -1)])
async def test_a_valid_certificate_is_not_replaced_by_an_invalid_one(tmp_path: Path, begins: int, ends: int) -> None:
    files = _write(tmp_path)
    old = files[0].read_bytes()
    async with _web_server(files) as port:
        assert await _served(port) == old
        _write(tmp_path, begins, ends)
        assert await _served(port) == old


def test_unusable_files_are_refused_at_the_start(tmp_path: Path) -> None:
    files = _write(tmp_path / "one")[0], _write(tmp_path / "other")[1]
    with pytest.raises(BadInput, match="for TLS: no certificate with its unencrypted key"):
        ServerCertificate(files, "", CLOCK)


@pytest.mark.usefixtures("virtual_time")
async def test_the_log_warns_once_a_day_until_the_renewal(tmp_path: Path) -> None:
    events: list[str] = []

    async def logged_in(days: float) -> list[str]:
        events.clear()
        await CLOCK.sleep(days * 86400)
        return events

    def report(event: str, level: str = "info", **_: object) -> None:
        events.append(f"{level}: {event}")

    task = asyncio.create_task(ServerCertificate(_write(tmp_path, ends=14.5), "", CLOCK, report).watch())
    assert await logged_in(0.4) == []
    assert await logged_in(1.2) == ["warning: the TLS certificate expires soon"] * 2
    _write(tmp_path, ends=0.01)
    assert (await logged_in(0.02))[-1] == "error: the TLS certificate has expired"
    (tmp_path / "tls.key").unlink()
    assert await logged_in(0.0006) == []
    assert await logged_in(0.1) == ["warning: cannot use the changed TLS files; the previous ones stay in use"]
    _write(tmp_path)
    assert await logged_in(1.1) == ["info: TLS certificate loaded"]
    await cancel_and_wait(task)
