"""A mail server on loopback that keeps what it receives, and passes nothing on."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from email import message_from_bytes, policy

from aiosmtpd.smtp import SMTP, Envelope, Session

from threefold.kernel.clock import Clock


@dataclass(frozen=True, slots=True)
class KeptMail:
    """An e-mail that the demo's mail server has received.

    ``at`` is from the monotonic clock, and ``recipient`` is in lower case.
    """

    at: float
    recipient: str
    subject: str


@dataclass(slots=True)
class DemoMailServer:
    clock: Clock
    port: int = 0
    received: list[KeptMail] = field(default_factory=list)

    @property
    def settings(self) -> str:
        """The section for threefold.toml."""
        return (
            f'[crm.mail]\naddress = "support@example.org"\nsmtp_server = "127.0.0.1:{self.port}"\nsmtp_tls = "none"\n'
        )

    async def handle_DATA(self, _server: SMTP, _session: Session, envelope: Envelope) -> str:  # noqa: N802 - aiosmtpd's
        subject = str(message_from_bytes(envelope.original_content or b"", policy=policy.default)["Subject"])
        self.received += [KeptMail(self.clock.monotonic(), each.lower(), subject) for each in envelope.rcpt_tos]
        return "250 OK"


@asynccontextmanager
async def mail_server(clock: Clock) -> AsyncIterator[DemoMailServer]:
    server = DemoMailServer(clock)
    listener = await asyncio.get_running_loop().create_server(
        lambda: SMTP(server, hostname="localhost", enable_SMTPUTF8=True), "127.0.0.1", 0
    )
    server.port = listener.sockets[0].getsockname()[1]
    try:
        yield server
    finally:
        listener.close()
