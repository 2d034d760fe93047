"""Follows up on a new part of the log with a report and a snapshot.

The report has the reason, and what stays recoverable of the part before it. Without the snapshot, changes in the new
part cannot be recovered.

`threefold snapshot` runs as a child process at low priority, so that it does not delay commits. A failed attempt is
logged and repeated. Only one such snapshot runs at a time; the primary's statistics show whether one runs, wherever it
was started. A snapshot that an operator takes counts as well.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final, Protocol

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.lsn import Lsn
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import Report
from threefold.protect.leader.continuity import NewPart
from threefold.protect.leader.snapshot_process import run_at_low_priority, snapshot_is_running
from threefold.storage.quorum.history import EarlierPart
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.revisions import original

_POLL_S: Final = 2.0
_CHECK_TIMEOUT_S: Final = 1.0
_RETRY_S: Final = 5.0
_MAX_RETRY_S: Final = 300.0


class ReportDeps(Protocol):
    """The fields of `LeaderContext` (leader_context.py) that the report of a new part needs."""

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


class PartSnapshot:
    """Sees to it that the newest part of the log has a snapshot. One instance serves a primary over all epochs.

    ``pending`` is true while that part has no snapshot yet.
    """

    def __init__(
        self,
        command: Sequence[str],
        dsn: str,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
        report: Report,
    ) -> None:
        """Prepare to run ``command`` when a snapshot is needed.

        If it is empty, an operator has to take the snapshot.
        """
        self._command = command
        self._dsn = dsn
        self._stores = stores
        self._keyring = keyring
        self._clock = clock
        self._report = report
        self._part = 0
        self._task: asyncio.Task[None] | None = None
        self._checked = asyncio.Event()  # set once it is known whether the part has a snapshot
        self.pending = False
        self.on_taken: Callable[[], None] = lambda: None

    async def ensure(self, part: int, begin: Lsn) -> None:
        """Make sure in the background that this part of the log has a snapshot.

        For the first part this is up to the operator. ``begin`` is the part's first byte: a base backup that needs
        earlier WAL cannot be recovered.
        """
        if part == self._part:
            return
        await self.stop()
        self._part, self.pending = part, part > 0
        self._checked.clear()
        if part > 0:
            self._task = asyncio.create_task(self._until_taken(part, begin))
            self._task.add_done_callback(lambda _: self.on_taken())

    async def wait_until_checked(self) -> None:
        """Wait, for a second at most, until it is known whether the newest part has a snapshot.

        Otherwise the first beacon after a restart would report a missing snapshot without need.
        """
        if self.pending:
            with suppress(TimeoutError):
                async with asyncio.timeout(_CHECK_TIMEOUT_S):
                    await self._checked.wait()

    async def stop(self) -> None:
        """Stop a running snapshot. The next attempt does not send the same data again."""
        task, self._task, self._part = self._task, None, 0
        if task is not None:
            await cancel_and_wait(task)

    async def _until_taken(self, part: int, begin: Lsn) -> None:
        """Repeat the snapshot command, with growing pauses, until the part has a snapshot by any process."""
        pause, reported = _RETRY_S, ""
        while True:
            try:
                self.pending = not await self._has_snapshot(part, begin)
                self._checked.set()
                if not self.pending:
                    return
                if not self._command or await snapshot_is_running(self._dsn):
                    await self._clock.sleep(_POLL_S)
                    continue
                self._report("taking the snapshot that the new part of the log needs", part=part)
                reason = await run_at_low_priority(self._command)
            except ThreefoldError as error:
                reason = str(error)
            if not reason:
                self._report("snapshot taken: changes are recoverable again", part=part)
                self.pending = False
                return
            if reason != reported:
                reported = reason
                self._report(
                    "the snapshot failed: changes since the new part began are not recoverable yet",
                    level="error",
                    part=part,
                    reason=reason,
                    again_in_s=pause,
                    hint="threefold snapshot",
                )
            await self._clock.sleep(pause)
            pause = min(pause * 2, _MAX_RETRY_S)

    async def _has_snapshot(self, part: int, begin: Lsn) -> bool:
        """Decide whether the stores have a snapshot of this part that starts at or after the LSN ``begin``."""
        catalogue = await Vault(self._stores, self._keyring, self._clock).catalogue()
        return any(summary.part == part and summary.start >= begin for summary in catalogue.summaries)
