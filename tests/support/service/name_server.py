"""A DNS server on a loopback address of its own that resolves every name to 127.0.0.1. Needs root for port 53."""

from __future__ import annotations

import asyncio
import secrets
import struct


class NameServer(asyncio.DatagramProtocol):
    def __init__(self) -> None:
        self.address = f"127.53.{secrets.randbelow(250)}.{1 + secrets.randbelow(250)}"
        self._transport: asyncio.DatagramTransport | None = None

    async def start(self) -> None:
        await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, local_addr=(self.address, 53))

    def stop(self) -> None:
        if self._transport:
            self._transport.close()

    def connection_made(self, transport) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr) -> None:
        question = data[12 : data.index(0, 12) + 5]
        is_ipv4 = question.endswith(b"\0\1\0\1")
        answer = struct.pack("!HHHIH4B", 0xC00C, 1, 1, 0, 4, 127, 0, 0, 1) if is_ipv4 else b""
        self._transport.sendto(data[:2] + struct.pack("!5H", 0x8180, 1, is_ipv4, 0, 0) + question + answer, addr)
