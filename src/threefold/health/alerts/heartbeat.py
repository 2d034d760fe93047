"""Calls a URL while the system is protected. Its receiver alerts when the calls end, as when a site is lost."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from typing import Final
from urllib.parse import quote

from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.network.http_client import HttpRequest, send
from threefold.kernel.report import Report

INTERVAL_S: Final = (2.0, 30.0)  # [alerts] delay, within these limits
_TIMEOUT_S: Final = 10.0
_POLL_S: Final = 1.0
_MAX_FINDINGS: Final = 10


async def call_heartbeat(url: str, findings: Sequence[str] = ()) -> None:
    """Send one GET request to the heartbeat URL, with the ids of the ``findings`` in a header.

    Raises Unavailable, without the URL in its text.
    """
    headers = {"Threefold-Findings": ", ".join(map(quote, findings[:_MAX_FINDINGS]))} if findings else {}
    response = await send(HttpRequest("GET", url, headers, proxy=True), _TIMEOUT_S)
    if not response.accepted:
        raise Unavailable(f"HTTP status {response.status}")


class Heartbeat:
    """Calls the heartbeat URL periodically while the system is protected.

    ``url`` reads the address, which may be a secret. ``failure`` says why the last call failed.
    """

    def __init__(self, url: Callable[[], str | None], delay_s: float) -> None:
        self.failure = ""
        self._url = url
        self._interval_s = min(max(delay_s, INTERVAL_S[0]), INTERVAL_S[1])

    async def run(self, findings: Callable[[], Sequence[str] | None], clock: Clock, report: Report) -> None:
        """Call the URL until cancelled. ``findings`` returns the ids of the faults, or None to skip the call."""
        called_at = -inf
        while True:
            await clock.sleep(_POLL_S)
            if clock.monotonic() - called_at < self._interval_s or (found := findings()) is None:
                continue
            called_at = clock.monotonic()
            before = self.failure
            try:
                await call_heartbeat(self._url() or "", found)
                self.failure = ""
            except ThreefoldError as error:
                self.failure = error.message
                if self.failure != before:
                    hint = "check [alerts] heartbeat"
                    report("cannot call the heartbeat; retrying", level="warning", reason=self.failure, hint=hint)
