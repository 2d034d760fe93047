"""The tasks of `threefold records watch`: checking the log, writing the beacon and delivering alerts.

They share one WatchState, and none waits for another: a webhook that hangs delays neither the log line nor the status.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from dataclasses import asdict, dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from threefold.features.undo.alerts.change_detector import DetectedChange, MassChangeDetector
from threefold.features.undo.alerts.log_follower import LogFollower, PrimaryEnd
from threefold.features.undo.audit_trail import audit_marks
from threefold.features.undo.log.alert_rules import AlertRules, describe_tables
from threefold.features.undo.log.scanner import LogScanner
from threefold.features.undo.records_results import AuditEntry
from threefold.features.undo.undo_session import LiveDatabase
from threefold.features.undo.watcher_beacon import BEACON_INTERVAL_S, Alert, WatchState, read_state, write_state
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import NotFound, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.machine.machine_id import this_machine
from threefold.kernel.output.metrics import Metric
from threefold.kernel.output.progress import NoProgress
from threefold.kernel.parsing.time_text import iso
from threefold.kernel.report import Report
from threefold.postgres.wal.timeline import parse_history
from threefold.recover.plan.recovery_log import LogExtent, OpenLog
from threefold.recover.plan.replay_plan import usable_snapshots
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.chunk_store import Vault

_FIRST_LOOKBACK: Final = timedelta(minutes=1)
_NO_UNDO: Final = " (before the first snapshot, so it cannot be undone)"
_MAX_SHOWN: Final = 20
_MAX_PENDING: Final = 1000
_MAX_TABLES: Final = 50  # in one alert
_MAX_RETRY_PAUSE_S: Final = 30.0
_MIN_BEACON_PAUSE_S: Final = 0.5
_MAX_CHECK_S: Final = 75.0
_FIRST_LOG_S: Final = 60.0

WATCHING = Metric("threefold_watcher_up", "1 if the watcher has recently checked the log for mass changes.")

# Returns why the delivery failed; empty if all receivers have accepted the alert.
SendAlert = Callable[[Alert, datetime], Awaitable[str]]


@dataclass(slots=True)
class WatchHealth:
    """The result of the last check, for /readyz. It is valid until the monotonic time ``until``."""

    clock: Clock
    trouble: str = ""
    until: float = 0.0

    def not_ready(self) -> str:
        """Return why the watcher is not working: its last error, or that it is behind. Returns "" if it works."""
        behind = self.clock.monotonic() > self.until
        return self.trouble or ("the watcher has not reached the end of the log" if behind else "")


@dataclass(frozen=True, slots=True)
class WatchSetup:
    """The settings and dependencies of the watcher. ``command_options`` is appended to each alert's undo command."""

    stores: Mapping[str, ObjectStore]
    keyring: Keyring
    clock: Clock
    report: Report
    live: Callable[[], Awaitable[LiveDatabase]]
    rules: AlertRules
    send: SendAlert | None
    interval_s: float
    read_audit: Callable[[], list[AuditEntry]]
    command_options: str = ""
    avoided_store: str = ""  # the one that charges most for requests


async def watch_log(setup: WatchSetup, health: WatchHealth) -> None:
    """Watch the log for mass changes until cancelled, continuing from the beacon of the previous watcher.

    Returns after an error that new settings or keys may solve. Raises Unavailable or BadInput if the beacon cannot be
    read.
    """
    state = await read_state(setup.stores, setup.keyring)
    state = state or WatchState(since=(setup.clock.now() - _FIRST_LOOKBACK).isoformat())
    state.machine, state.pid, state.interval_s, state.stopped = this_machine(), os.getpid(), setup.interval_s, False
    state.trouble = state.webhook_trouble = ""
    try:
        await _Watcher(setup, state, health).run()
    except BaseException:
        state.stopped = True
        raise
    finally:
        await write_state(setup.stores, state, setup.keyring, setup.clock)


class _Watcher:
    """The three tasks of one run of the watcher, with the state that they share."""

    def __init__(self, setup: WatchSetup, state: WatchState, health: WatchHealth) -> None:
        """Build the follower of the log and the detector of mass changes, without starting the tasks."""
        self._health = health
        self._setup, self._state, self._clock, self._report = setup, state, setup.clock, setup.report
        self._follower = LogFollower(
            setup.stores, setup.keyring, setup.clock, PrimaryEnd(setup.live), setup.avoided_store
        )
        self._detector = MassChangeDetector(setup.rules, setup.live)
        self._changed, self._raised = asyncio.Event(), asyncio.Event()
        self._watching = False
        self._undoable_in: tuple[int, int] | None = None  # the part and timeline in which all further changes are
        self._unreadable: set[str] = set()
        self._began_at = setup.clock.monotonic()

    async def run(self) -> None:
        """Check the log at each interval, while publishing and delivering, until an error needs a new setup."""
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._publish()), group.create_task(self._deliver())]
            while await self._try_check():
                await self._clock.sleep(self._setup.interval_s)
            await self._clock.sleep(self._setup.interval_s)
            for task in tasks:
                task.cancel()

    async def _try_check(self) -> bool:
        """Check the log once, and record the success or the error for the beacon and the health endpoint.

        Returns whether to continue with this setup, which is False after an error that is not temporary.
        """
        began = self._clock.now()
        try:
            await self._check()
        except ThreefoldError as error:
            if isinstance(error, NotFound) and self._awaits_first_log():
                return True
            temporary = isinstance(error, Unavailable | NotFound)
            self._fail(error, temporary=temporary)
            return temporary
        self._state.checked_at, self._state.trouble = began.isoformat(), ""
        self._health.trouble, self._health.until = "", self._clock.monotonic() + self._setup.interval_s + _MAX_CHECK_S
        self._warn_of_unreadable()
        self._mark(self._state.alerts)
        if not self._watching:
            self._watching = True
            self._report("watching for mass changes", position=str(Lsn(self._state.position)))
            self._changed.set()
        return True

    def _awaits_first_log(self) -> bool:
        """Decide whether a DRaaS server that was started with this first watcher may still be creating the log."""
        return not self._state.timeline and self._clock.monotonic() < self._began_at + _FIRST_LOG_S

    def _warn_of_unreadable(self) -> None:
        """Log a warning for each database whose table names have become unreadable since the last check."""
        for database, error in self._detector.unreadable.items():
            if database not in self._unreadable:
                facts = {"database": database, "reason": error.message, "hint": error.hint}
                self._report("cannot read table names and sizes; alerts are incomplete", level="warning", **facts)
        self._unreadable = set(self._detector.unreadable)

    def _mark(self, alerts: list[Alert]) -> None:
        """Add to the alerts what the audit says about their transactions, such as that one was taken back.

        Existing marks stay if this machine's audit has none.
        """
        entries = self._setup.read_audit() if alerts else []
        for alert in alerts:
            marks = list(audit_marks(entries, alert.transaction, alert.database, datetime.fromisoformat(alert.at)))
            if marks and marks != alert.marks:
                alert.marks = marks
                self._changed.set()

    def _fail(self, error: ThreefoldError, *, temporary: bool) -> None:
        """Record a failed check, log it if the error is new, and make the next check open the log again."""
        self._detector.restart()
        self._follower.reset()
        self._health.trouble = error.message
        if error.message != self._state.trouble:
            self._state.trouble, self._watching = error.message, False
            self._report("cannot check for mass changes", level="warning" if temporary else "error", **error.for_log())
            self._changed.set()

    async def _check(self) -> None:
        """Check all commits from the watcher's position to the end of the log, also in earlier parts.

        The first watcher begins at the time ``since`` of its state.
        """
        state, log = self._state, await self._follower.newest()
        if not state.timeline:
            state.position = int(await LogScanner(log, NoProgress()).position_at(datetime.fromisoformat(state.since)))
            state.part, state.timeline = log.extent.part, log.extent.timeline
        for part in log.extent.earlier:
            if part.number >= state.part:
                await self._scan(await self._follower.earlier(part.number), newest=False)
        if log.extent.part >= state.part:  # a part that has just begun may be missed by one read
            await self._scan(log, newest=True)
            self._follower.drop_before(state.position)

    async def _scan(self, log: OpenLog, *, newest: bool) -> None:
        """Check the unchecked commits in one part of the log. Pruned WAL is skipped with a warning."""
        self._enter(log.extent)
        scanner = LogScanner(log, NoProgress())
        unchecked = max(self._state.position, scanner.start)
        while True:
            start = scanner.start
            try:
                await self._raise_alerts(scanner, log.extent, newest=newest)
                break
            except NotFound:
                if scanner.start == start:
                    raise
                self._detector.restart()
                await scanner.skip_pruned()
        if scanner.start > unchecked:
            self._report("some changes are not checked: their log is pruned", level="warning", until=str(scanner.start))

    async def _raise_alerts(self, scanner: LogScanner, extent: LogExtent, *, newest: bool) -> None:
        """Raise an alert for each mass change after the watcher's position, and advance the position behind them.

        A change that precedes both the first snapshot and the first watcher is from before the protection.
        """
        async with aclosing(self._detector.scan(scanner, self._state.position)) as steps:
            async for position, found in steps:
                for each in found:
                    alert = self._alert(each, extent)
                    if not newest:
                        self._raise(alert.of_earlier_part())
                    elif await self._follows_snapshot(each, extent):
                        self._raise(alert)
                    elif each.change.at >= datetime.fromisoformat(self._state.since) + _FIRST_LOOKBACK:
                        self._raise(replace(alert, summary=alert.summary + _NO_UNDO, command=""))
                self._state.position = position

    async def _follows_snapshot(self, found: DetectedChange, extent: LogExtent) -> bool:
        """Decide whether a snapshot precedes a change, as its undo needs. Raises Unavailable."""
        place = (extent.part, extent.timeline)
        if self._undoable_in != place:
            catalogue = await Vault(self._setup.stores, self._setup.keyring, self._clock).catalogue()
            if any(each.stop <= found.commit for each in usable_snapshots(catalogue.summaries, extent)):
                self._undoable_in = place
            elif catalogue.unanswered:  # unknown: the undo's preview will tell
                return True
        return self._undoable_in == place

    def _enter(self, extent: LogExtent) -> None:
        """Move the watcher's position to fit the part and the timeline of the log that is about to be checked.

        It continues at the start of a new part, or at the fork of a new timeline if that is earlier than the position.
        """
        state = self._state
        if extent.part != state.part:
            state.position = int(extent.start)
            state.alerts = [alert.of_earlier_part() for alert in state.alerts]
            self._changed.set()
            self._detector = MassChangeDetector(self._setup.rules, self._setup.live)
        elif extent.timeline != state.timeline:
            switches = parse_history(extent.timeline, extent.history_files.get(extent.timeline, b"")).switches
            state.position = min(
                [state.position, *(int(each.at) for each in switches if each.timeline >= state.timeline)]
            )
            self._detector.restart()
        state.part, state.timeline = extent.part, extent.timeline

    def _alert(self, found: DetectedChange, extent: LogExtent) -> Alert:
        """Build the alert for a mass change, with the command that previews its undo."""
        change = found.change
        time = f" --at {iso(change.at)}" if extent.earlier else ""
        return Alert(
            id=f"{extent.system_identifier:x}-{change.transaction}-{found.commit:x}",
            transaction=change.transaction,
            at=change.at.isoformat(),
            database=change.database,
            rows=change.rows,
            tables=[asdict(each) for each in change.tables[:_MAX_TABLES]],
            rule=found.rule,
            summary=describe_tables(change.tables),
            command=change.command + time + self._setup.command_options,
            pending=self._setup.send is not None,
        )

    def _raise(self, alert: Alert) -> None:
        """Log a new alert and queue it for the beacon and the delivery, unless it is already known.

        Beyond the newest `_MAX_SHOWN` alerts only undelivered ones are kept, and at most `_MAX_PENDING` in all.
        """
        if any(each.id == alert.id for each in self._state.alerts):
            return
        facts = {"transaction": alert.transaction, "database": alert.database, "committed": alert.at}
        self._mark([alert])
        if alert.marks:
            facts["marks"] = "; ".join(alert.marks)
        self._report("mass change", level="error", **facts, changes=alert.summary, command=alert.command)
        alerts = [*self._state.alerts, alert]
        alerts[:-_MAX_SHOWN] = [each for each in alerts[:-_MAX_SHOWN] if each.pending]
        if len(alerts) > _MAX_PENDING:
            self._report(
                "too many undelivered alerts: one is discarded", level="error", transaction=alerts.pop(0).transaction
            )
        self._state.alerts = alerts
        self._changed.set()
        self._raised.set()

    async def _publish(self) -> None:
        """Write the watcher's beacon after each change of its state and at regular intervals, until cancelled."""
        while True:
            self._changed.clear()
            self._state.idle_s = self._follower.idle_s
            written = await write_state(self._setup.stores, self._state, self._setup.keyring, self._clock)
            await self._clock.sleep(_MIN_BEACON_PAUSE_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(
                    BEACON_INTERVAL_S + self._state.idle_s
                    if written
                    else min(self._setup.interval_s, BEACON_INTERVAL_S)
                ):
                    await self._changed.wait()

    async def _deliver(self) -> None:
        """Send the pending alerts, and retry failed ones after a growing pause, until cancelled.

        The alert with the fewest attempts is sent first, so that one that is rejected does not block the others.
        """
        attempts: Counter[str] = Counter()
        pause = 1.0
        while self._setup.send is not None:
            self._raised.clear()
            pending = [each for each in self._state.alerts if each.pending]
            if not pending:
                attempts.clear()
                await self._raised.wait()
                continue
            alert = min(pending, key=lambda each: attempts[each.id])
            attempts[alert.id] += 1
            if await self._send(self._setup.send, alert):
                pause = 1.0
            else:
                await self._clock.sleep(pause)
                pause = min(2 * pause, _MAX_RETRY_PAUSE_S)

    async def _send(self, send: SendAlert, alert: Alert) -> bool:
        """Try once to deliver an alert, record and log the result, and return whether it was accepted."""
        trouble = await send(alert, self._clock.now())
        if not trouble:
            self._report("alert delivered", transaction=alert.transaction)
            self._changed.set()
        elif trouble != self._state.webhook_trouble:
            self._report(
                "cannot deliver an alert; retrying", level="warning", reason=trouble, hint="run `threefold alerts test`"
            )
            self._changed.set()
        alert.pending, self._state.webhook_trouble = bool(trouble), trouble
        return not trouble
