"""The last reply of one monitored aspect (host, process, SQL, write), or silence if that reply is too old. Pure.

Silence is measured by the age of the last definite reply, in awake time (site_detector.py), and not by the timeout of
a request. Requests overlap, and a process that was suspended finds expired timeouts and arrived replies together when
it resumes, in no defined order.
"""

from __future__ import annotations

from threefold.protect.sites.monitor_report import ProbeResult


class LastReply:
    """Keeps the last reply to one kind of probe, and reports silence when that reply is too old.

    A successful reply is valid for ``timeout_s``. A refusal or an error is valid for ``no_s``, by default just as long.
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
        """Record that a request is sent at the time ``at``. Silence is measured from the first one until a reply."""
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
        """Return the probe's result at the time ``at``: the last reply while it is valid, or else silent.

        The result is unknown before the first request, and while a reply is missing but not yet overdue.
        """
        if self._first_request_at is None:
            return ProbeResult.UNKNOWN
        valid_for = self._timeout if self._reply is ProbeResult.OK else self._failure_timeout
        if self._reply is not None and at - self._at <= valid_for:
            return self._reply
        waiting_since = self._at if self._reply is not None else self._first_request_at
        return ProbeResult.SILENT if at - waiting_since > self._timeout else ProbeResult.UNKNOWN

    def ok_age(self, at: float) -> float | None:
        """Return the seconds from the last successful reply to ``at``, or None if there was none."""
        return at - self._ok_at if self._ok_at is not None else None
