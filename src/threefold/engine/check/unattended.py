"""Checks what would stop the business later: a wait that nothing ends, and what expires or fills up. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from threefold.engine.check.rules import Level, PreflightFinding
from threefold.engine.health.forecast import Forecast
from threefold.engine.health.primary_facts import Facts


def of_forecast(forecast: Forecast) -> Iterator[PreflightFinding]:
    """Turn each predicted failure of a forecast, such as an expiring certificate, into a warning."""
    for subject, reason in forecast.items():
        if reason is not None:
            yield PreflightFinding(subject.partition("/")[0], Level.WARNING, reason.text, reason.hint)


def of_guard(facts: Facts, awaited: int) -> Iterator[PreflightFinding]:
    """Warn if the guard could not work on this primary, for lack of pg_monitor or of free WAL senders.

    It needs a WAL sender for each of the ``awaited`` standbys, and one more to replace a frozen guard.
    """
    if not facts.monitor:
        detail = f"the guard cannot see which commits wait: {facts.role} lacks pg_monitor"
        yield PreflightFinding("max_wait", Level.WARNING, detail, "see the finding about monitoring")
    if (limit := int(facts.settings["max_wal_senders"])) < (needed := max(facts.wal_senders, awaited) + awaited + 1):
        detail = f"the guard may be unable to connect: max_wal_senders is {limit}, and {needed} are needed"
        yield PreflightFinding("max_wait", Level.WARNING, detail, f"set max_wal_senders to {needed + 2}, and restart")


SPOOL_WITH_FILES = PreflightFinding(
    "without_quorum",
    Level.WARNING,
    "the spool does not hold files: without two stores, the first upload makes all commits wait",
    'max_wait = "30s" in [system]',
)
