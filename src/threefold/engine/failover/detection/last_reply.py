"""The last reply of one monitored aspect (host, process, SQL, write), or silence if that reply is too old. Pure.

Silence is measured by the age of the last definite reply, in awake time (awake_clock.py), and not by the timeout of
a request. Requests overlap, and a process that was suspended finds expired timeouts and arrived replies together when
it resumes, in no defined order.
"""

from __future__ import annotations

from threefold.engine.failover.detection.monitor_report import ProbeResult


class LastReply:
    """The replies for one aspect.

    ``timeout_s``: a successful reply is valid for this long; afterwards the aspect is silent. ``no_s``: the same for a
    refusal or an error; the default is ``timeout_s``.
    """

    def __init__(self, timeout_s: float, no_s: float | None = None) -> None:
        self._timeout = timeout_s
        self._failure_timeout = timeout_s if no_s is None else no_s
        self._first_request_at: float | None = None
        self._reply: ProbeResult | None = None
        self._started = 0.0
        self._at = 0.0
        self._ok_at: float | None = None

    def ask(self, at: float) -> None:
        """A request is sent."""
        if self._first_request_at is None:
            self._first_request_at = at

    def answer(self, word: ProbeResult, *, started: float, at: float) -> None:
        """Record the reply to the request sent at ``started``. Ignored if a later request was answered already."""
        if self._reply is not None and started < self._started:
            return
        self._reply, self._started, self._at = word, started, at
        if word is ProbeResult.OK:
            self._ok_at = at

    def result(self, at: float) -> ProbeResult:
        """The last reply while it is valid, then silent; unknown before the first reply is due."""
        if self._first_request_at is None:
            return ProbeResult.UNKNOWN
        valid_for = self._timeout if self._reply is ProbeResult.OK else self._failure_timeout
        if self._reply is not None and at - self._at <= valid_for:
            return self._reply
        waiting_since = self._at if self._reply is not None else self._first_request_at
        return ProbeResult.SILENT if at - waiting_since > self._timeout else ProbeResult.UNKNOWN

    def ok_age(self, at: float) -> float | None:
        """Seconds since the last successful reply; None: there was none."""
        return at - self._ok_at if self._ok_at is not None else None
