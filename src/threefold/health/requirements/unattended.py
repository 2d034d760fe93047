"""Checks what would stop the business later: a wait that nothing ends. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from threefold.kernel.output.finding import Finding, Severity
from threefold.protect.primary.primary_facts import Facts


def of_guard(facts: Facts, awaited: int) -> Iterator[Finding]:
    """Warn if the guard could not work on this primary, for lack of pg_monitor or of free WAL senders.

    It holds a WAL sender for each of the ``awaited`` standbys, but only if that leaves one for a snapshot.
    """
    if not facts.monitor:
        lack = f"cannot see which saves wait: {facts.role} lacks pg_monitor"
        yield _of_guard("guard-monitoring", lack, "see the finding about monitoring")
    if (limit := int(facts.settings["max_wal_senders"])) < (needed := max(facts.wal_senders, awaited) + awaited + 1):
        lack = f"may be unable to connect: max_wal_senders is {limit}, and {needed} are needed"
        yield _of_guard("guard-wal-senders", lack, f"set max_wal_senders to {needed + 2}, and restart")


def _of_guard(kind: str, lack: str, remedy: str) -> Finding:
    plain_cause = f"the service that limits the wait {lack}"
    return Finding(kind, Severity.WARNING, f"the guard {lack}", remedy, subject="max_wait", plain_cause=plain_cause)


SPOOL_WITH_FILES = Finding(
    "spool-without-files",
    Severity.WARNING,
    "the spool does not hold files",
    'max_wait = "30s" in [system]',
    "without two stores, the first upload makes all saves wait",
    subject="without_quorum",
)
