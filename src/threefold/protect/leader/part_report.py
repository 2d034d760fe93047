"""Reports that a new part of the log began, with the reason and what stays recoverable of the part before it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.report import Report
from threefold.protect.leader.continuity import NewPart
from threefold.storage.quorum.history import EarlierPart
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.revisions import original


class ReportDeps(Protocol):
    """The fields of `Deployment` (deployment.py) that the report of a new part needs."""

    @property
    def stores(self) -> Mapping[str, ObjectStore]:
        """Return the deployment's object stores by name."""

    @property
    def keyring(self) -> Keyring:
        """Return the keys that encrypt and decrypt the stored objects."""

    @property
    def clock(self) -> Clock: ...
    @property
    def report(self) -> Report:
        """Return the function that writes an event to the server's log."""


async def report_new_part(why: NewPart, before: EarlierPart, deps: ReportDeps) -> None:
    """Log the warning that a new part of the log began, with what can be recovered of the part ``before``.

    WAL that the primary lacks may be only rolled-back work, so no loss is claimed here. The commits in it are counted
    later, and logged as an error if there are any (health/monitor/loss_watch.py).
    """
    try:
        summaries: Sequence[Summary] = (await Vault(deps.stores, deps.keyring, deps.clock).catalogue()).summaries
    except ThreefoldError:
        recoverable, command = f"up to {before.end}; the snapshots cannot be listed now", "threefold list"
    else:
        recoverable, command = recoverable_range(before, summaries)
    event = "a new part of the log began: the primary cannot continue the one before"
    if why.lacks:
        event = "the primary lacks WAL that the stores keep: a new part of the log began"
    deps.report(event, level="warning", reason=why.reason, recoverable=recoverable, hint=command)


def recoverable_range(part: EarlierPart, summaries: Sequence[Summary]) -> tuple[str, str]:
    """Describe which moments of an earlier part of the log can be recovered, given the stored snapshots.

    Returns that text, and the command that recovers the last of these moments.
    """
    with_log = (each for each in summaries if not each.is_single)
    usable_snapshots = [
        each for each in with_log if each.part == part.number and part.start <= each.start and each.stop <= part.end
    ]
    if not usable_snapshots:
        return "nothing: it has no snapshot", "threefold list"
    first, newest = (pick(usable_snapshots, key=lambda each: each.stop) for pick in (min, max))
    since = first.stopped.isoformat(timespec="seconds")
    command = f"threefold recover --snapshot {original(newest.id)} --to {part.end} --into recovered --start --port 5433"
    return f"each moment from {since} ({first.stop}) to {part.end}, timeline {part.timeline}", command
