"""Sends one message when a fault begins, and one when it ends.

Every process that observes a system runs a notifier. The first one that has news takes the sender's lock, adds an entry
to the fault log in the stores, and delivers it. The others find the entry there, and so does a restarted process. Any
of them delivers what is still pending.

A grouped receiver gets the entries about events (event_rules.py) in place of those about single faults. For those, the
processes of one machine also share the log in a file (local_log.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import dataclass, replace
from math import inf
from typing import Final

from threefold.health.alerts.channels import Channel, deliver
from threefold.health.alerts.event_rules import EventRules, Step, View
from threefold.health.alerts.fault_beacons import SenderLock, read_entries, write_entries
from threefold.health.alerts.fault_log import FaultEntry, FaultLog
from threefold.health.alerts.local_log import LocalLog
from threefold.health.alerts.messages import fault_message
from threefold.health.facts.store_access import StoreAccess
from threefold.health.monitor.fault_times import OUTAGE, FaultTimes
from threefold.health.rules.causes import interrupts
from threefold.kernel.clock import Clock
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.hints import Shell, spelled
from threefold.kernel.report import Report

# The kinds of finding about a receiver. Only the other receivers get their alerts.
UNDELIVERED: Final = "alerts"
UNREACHABLE: Final = "alerts-unreachable"
# Another process's entry may be newer than this process's observation, so it is not contradicted for this time.
_OBSERVATION_LAG_S: Final = 12.0
_READ_INTERVAL_S: Final = 300.0
_MAX_RETRY_PAUSE_S: Final = 60.0
_URGENT_S: Final = 1.5  # an announcement waits this long for the stores, and for another sender
_LATE_S: Final = 180.0  # more than a few attempts at a delivery take
_MAX_SENDING_S: Final = 15.0  # no further delivery begins after this time, because the lock expires


def receiver_of(finding: Finding) -> str:
    """Return the receiver that cannot get alerts according to this finding, or "" for any other finding."""
    return finding.id.partition("/")[2] if finding.kind in {UNDELIVERED, UNREACHABLE} else ""


@dataclass(frozen=True, slots=True)
class Grouping:
    """The receivers that get one message for each event, and what decides on those messages."""

    receivers: frozenset[str]
    rules: EventRules
    local: LocalLog
    shell: Shell  # the reader's, for the commands in a message


class Notifier:
    """Logs the faults that begin and end, and delivers messages about them to the channels.

    ``sender`` is the name of this process in messages.
    """

    def __init__(self, system: str, sender: str, clock: Clock, report: Report) -> None:
        self.channels: Mapping[str, Channel] = {}
        self.grouping: Grouping | None = None
        self.access: StoreAccess | None = None
        self.log = FaultLog()
        self.failures: dict[str, str] = {}  # by channel: why its pending messages were not delivered
        self.is_muted = False  # set on a replaced machine, which leaves the fault log to production
        self.sender = sender
        self._system = system
        self._clock = clock
        self._report = report
        self._logged_at: dict[str, float] = {}  # by id: when this process logged a single fault's entry
        self._lock = SenderLock(clock.new_id())
        self._findings: Mapping[Finding, float] = {}
        self._view: View | None = None
        self._foreign_at: dict[str, float] = {}  # by fault: when another process's newest entry was first read
        self._announced: dict[str, float] = {}  # by fault: the start of the finding that the log has covered
        self._unsaved = False
        self._read_due = self._retry_due = -inf
        self._pause_s = 1.0
        self._wake = asyncio.Event()
        self._delivering = asyncio.Lock()

    def observe(self, findings: Mapping[Finding, float], view: View | None = None) -> None:
        """Take the current findings, as `Debouncer.lasting` returns them, and wake the sender if it has work.

        Without a ``view``, this process leaves the events to others.
        """
        self._view = view
        if self.grouping and view:
            faults = [each for each in view.findings if each.is_fault]
            self.grouping.local.show(faults if any(map(interrupts, faults)) else [], view.times.starts.get(OUTAGE))
            self._read_local()
        if not set(findings.values()) <= set(self._findings.values()):
            self._read_due = -inf
        self._findings = findings
        if self.channels and (self._clock.monotonic() >= self._read_due or self._has_work()):
            self._wake.set()

    async def announce(self, finding: Finding) -> None:
        """Send a message at once, without the sender's lock: for news that only this process has. It can repeat one."""
        if self.is_muted or not self.channels or finding.is_fault == (finding.id in self.log.open_faults()):
            return
        began = self._clock.now().timestamp() - (finding.since_s or 0.0)
        if self.grouping:
            with suppress(TimeoutError):
                async with asyncio.timeout(_URGENT_S):
                    await self._read()  # another machine may have reported this event
        async with self._local_turn(_URGENT_S):
            self._read_local()
            self._add_fault(finding, self._clock.now().timestamp())
            if self.grouping and finding.is_fault:
                seen, since = self.grouping.local.seen()
                self._add_events(View([*seen, finding], watches=False, times=FaultTimes({OUTAGE: min(since, began)})))
            self._save_local()
            await self._deliver(only_own=True)  # the holder of a lock may be delivering the others
        await self.store_news()

    async def store_news(self) -> None:
        """Add this process's entries to the log in the stores, and keep those of the other processes."""
        await self._read()
        await self._save()

    async def run(self) -> None:
        while True:
            await self._wake.wait()
            await self._round()
            self._wake.clear()

    async def _round(self) -> None:
        if self.is_muted:
            return
        await self._read()
        if not self._has_work() or (self.access and not await self._lock.acquire(self.access)):
            return
        await self._read()
        async with self._local_turn(_MAX_SENDING_S):
            self._read_local()
            if self._add_news():
                self._pause_s = 1.0
                self._mark_announced()
                self._save_local()
                await self._save()
            await self._deliver()
        await self._save()
        if self.access:
            await self._lock.release(self.access)
        self._retry_due = self._clock.monotonic() + self._pause_s
        self._pause_s = min(2 * self._pause_s, _MAX_RETRY_PAUSE_S)

    def _add_news(self) -> bool:
        """Log the faults that have begun or ended, and the steps of the events. Returns whether there were any."""
        if self.is_muted:  # since this round began
            return False
        news = self._news()
        offset = self._clock.now().timestamp() - self._clock.monotonic()
        for each in news:
            self._add_fault(each, self._findings[each] + offset)
        return self._add_events(self._view) or bool(news)

    def _add_fault(self, finding: Finding, at: float) -> None:
        """Log a single fault. A grouped receiver gets its end only if it has got its beginning, before an upgrade."""
        before = self.log.newest().get(finding.id)
        began_singly = not finding.is_fault and before is not None and not before.in_event
        grouped = self.grouping.receivers if self.grouping and not began_singly else frozenset()
        receivers = tuple(name for name in self.channels if name not in {receiver_of(finding), *grouped})
        entry = self.log.next_entry(finding, self._clock.new_id(), at, self.sender, receivers)
        self.log.merge([replace(entry, in_event=bool(grouped))])
        self._logged_at = {each.id: self._logged_at[each.id] for each in self.log.entries if each.id in self._logged_at}
        self._logged_at[entry.id] = self._clock.now().timestamp()

    def _add_events(self, view: View | None) -> bool:
        """Log the next steps of the events. Returns whether there were any."""
        if self.grouping is None:
            return False
        steps = self._steps(view)
        for step in steps:
            grouped = self.grouping.receivers if step.is_sent else frozenset()
            receivers = tuple(sorted(grouped - {receiver_of(replace(step.finding, id=step.telling.lead))}))
            now = self._clock.now().timestamp()
            entry = self.log.next_entry(step.finding, self._clock.new_id(), now, self.sender, receivers)
            if step.until is not None and step.since <= step.until <= now:  # otherwise the clocks differ
                entry = replace(entry, happened=step.until)
            hint = spelled(step.finding.remedy, self.grouping.shell)
            self.log.merge([replace(entry, hint=hint, since=min(step.since, now), telling=step.telling)])
        return bool(steps)

    def _steps(self, view: View | None) -> list[Step]:
        if self.grouping is None or view is None:
            return []
        return self.grouping.rules.steps(self.log, view, self._clock.now().timestamp(), self._clock.monotonic())

    def _local_turn(self, wait_s: float) -> AbstractAsyncContextManager[None]:
        return self.grouping.local.turn(wait_s) if self.grouping else nullcontext()

    def _read_local(self) -> None:
        if self.grouping:
            self._merge(self.grouping.local.entries())

    def _save_local(self) -> None:
        if self.grouping:
            self._read_local()  # a sender may have gone on without the lock
            self.grouping.local.keep(self.log)

    def _has_work(self) -> bool:
        if self._steps(self._view) or self._news():
            return True
        is_unfinished = self._unsaved or bool(self._pending_channels())
        return is_unfinished and self._clock.monotonic() >= self._retry_due

    def _pending_channels(self) -> set[str]:
        return {name for entry in self.log.entries for name in entry.pending if name in self.channels}

    def _news(self) -> list[Finding]:
        """The findings that contradict the log. "Unknown" does so only once: another process may know better."""
        open_faults = self.log.open_faults()
        now = self._clock.monotonic()
        news = []
        for finding, start in self._findings.items():
            contradicts = finding.is_fault != (finding.id in open_faults)
            is_repeated = finding.severity is Severity.UNKNOWN and self._announced.get(finding.id) == start
            read_at = self._foreign_at.get(finding.id, -inf)
            may_be_outdated = start <= read_at and now - read_at < _OBSERVATION_LAG_S
            if contradicts and not is_repeated and not may_be_outdated:
                news.append(finding)
        return news

    def _mark_announced(self) -> None:
        open_faults = self.log.open_faults()
        self._announced |= {each.id: start for each, start in self._findings.items() if each.id in open_faults}

    async def _read(self) -> None:
        if self.access is None:
            return
        self._read_due = self._clock.monotonic() + _READ_INTERVAL_S
        entries, complete = await read_entries(self.access)
        if not complete:
            self._read_due = min(self._read_due, self._clock.monotonic() + _MAX_RETRY_PAUSE_S)
        before = list(self.log.entries)
        self._merge(entries)
        if self.log.entries != before:
            self._save_local()  # a last alert reads only that file, and must know that an outage is over

    def _merge(self, entries: Iterable[FaultEntry]) -> None:
        """Take in the entries of other processes."""
        known = {entry.id for entry in self.log.entries}
        now = self._clock.monotonic()
        self.log.merge(entries)
        self._foreign_at |= {fault: now for fault, entry in self.log.newest().items() if entry.id not in known}
        self._mark_announced()
        self.failures = {name: why for name, why in self.failures.items() if name in self._pending_channels()}

    async def _save(self) -> None:
        if self.is_muted:
            return
        self._unsaved = self.access is None or not await write_entries(self.access, self.log.entries)

    async def _deliver(self, *, only_own: bool = False) -> None:
        """Deliver what is pending. ``only_own`` includes others' entries about the same faults, to keep the order."""
        async with self._delivering:
            own = {each.fault for each in self.log.entries if each.sender == self.sender and each.pending}
            entries = [each for each in self.log.entries if each.fault in own or not only_own]
            await asyncio.gather(
                *(self._deliver_pending(name, channel, entries) for name, channel in self.channels.items())
            )

    async def _deliver_pending(self, name: str, channel: Channel, entries: Iterable[FaultEntry]) -> None:
        """The messages of one fault stay in order. One that is rejected does not block those of other faults."""
        deadline = self._clock.monotonic() + _MAX_SENDING_S
        blocked: set[str] = set()
        for entry in [each for each in entries if name in each.pending]:
            if self.is_muted or entry.fault in blocked or self._clock.monotonic() > deadline:
                continue
            message = fault_message(self._system, entry, is_late=self._is_late(entry))
            if reason := await deliver(channel, message, self._clock.now()):
                blocked.add(entry.fault)
                self.note_failure(name, reason)
            else:
                self.log.delivered(entry, name)
                self._save_local()
                self._report("alert delivered", to=name, subject=message.subject)
        if not blocked:
            self.failures.pop(name, None)

    def _is_late(self, entry: FaultEntry) -> bool:
        """Decide whether an entry has waited so long for its delivery that it may be outdated."""
        # A single fault has the time of its observation, which [alerts] delay separates from a punctual message.
        due_at = self._logged_at.get(entry.id, entry.at)
        return self._clock.now().timestamp() - due_at > _LATE_S

    def note_failure(self, name: str, reason: str) -> None:
        """Record why a receiver has not accepted a message, and log each new reason."""
        if self.failures.get(name) != reason:
            hint = "run `threefold alerts test`"
            self._report("cannot deliver an alert; retrying", level="warning", to=name, reason=reason, hint=hint)
        self.failures[name] = reason
