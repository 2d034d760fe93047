"""Sends the one message of a machine whose primary has a successor, and keeps that machine from sending others.

The fault log in the stores belongs to production, whose processes would repeat an entry of this machine, or end it. So
the processes here agree on this message only in their folder. Without that file, they repeat the message.
"""

from __future__ import annotations

import socket
from dataclasses import replace
from datetime import datetime
from math import inf
from typing import Final

from threefold.health.alerts.channels import deliver
from threefold.health.alerts.fault_log import EVENT, FaultLog, Telling
from threefold.health.alerts.local_log import LocalLog
from threefold.health.alerts.messages import fault_message
from threefold.health.alerts.notifier import Notifier
from threefold.health.monitor.faults import of_standing
from threefold.kernel.clock import Clock
from threefold.kernel.output.finding import Finding
from threefold.kernel.output.hints import spelled
from threefold.kernel.report import log_event
from threefold.protect.guard.guard_wiring import guard_files
from threefold.protect.leader.production_choice import replacement_reason
from threefold.protect.production.succession import Succession
from threefold.settings.sections.sections import Settings

_RETRY_S: Final = 30.0
_OTHER_SENDER_S: Final = 60.0
_MEANING: Final = "This message is from the old machine. What is saved there does not reach production."


class ReplacementAlert:
    """Speaks for a replaced machine, to the receivers of this ``notifier``."""

    def __init__(self, notifier: Notifier, settings: Settings, clock: Clock) -> None:
        self._notifier = notifier
        self._settings = settings
        self._clock = clock
        self._local = LocalLog(guard_files(settings), clock, ".replaced")
        self._log = FaultLog()
        self._log.merge(self._local.entries())
        self._retry_at = -inf

    async def tell(self, by: Succession) -> None:
        """Mute the notifier, and send the message about this succession unless the receivers have it."""
        self._notifier.is_muted = True
        since = datetime.fromisoformat(by.at).timestamp()

        def is_logged() -> bool:
            return any(each.since == since for each in self._log.entries)

        if self._notifier.channels and (not is_logged() or self._is_retry_due()):
            async with self._local.turn(_OTHER_SENDER_S):
                self._log.merge(self._local.entries())
                if not is_logged():
                    self._add(self._finding(by), since)
                await self._deliver()

    async def withdraw(self) -> None:
        """End the message, if there was one. Call this while the machine protects production."""
        if self._log.open_faults() or self._is_retry_due():
            async with self._local.turn(_OTHER_SENDER_S):
                self._log.merge(self._local.entries())
                for fault in self._log.open_faults():
                    self._add(of_standing(None, fault.partition("/")[2]), self._log.newest()[fault].since)
                await self._deliver()

    def _finding(self, by: Succession) -> Finding:
        """Word the message, with the host names of both machines."""
        host = socket.gethostname()
        reason = replacement_reason(by, self._settings)
        if host == by.host:
            reason = reason.extended("", "; the old and the new machine have the same host name")
        return of_standing(reason, host)

    def _is_retry_due(self) -> bool:
        is_pending = any(name in self._notifier.channels for each in self._log.entries for name in each.pending)
        return is_pending and self._clock.monotonic() >= self._retry_at

    def _add(self, finding: Finding, since: float) -> None:
        """Log the message in its two forms: as a single fault, and as an event for the grouped receivers."""
        notifier, clock = self._notifier, self._clock
        grouping = notifier.grouping
        single = tuple(name for name in notifier.channels if not (grouping and name in grouping.receivers))
        entry = self._log.next_entry(finding, clock.new_id(), clock.now().timestamp(), notifier.sender, single)
        entry = replace(entry, since=since)
        self._log.merge([entry])
        if grouping:
            stage = Telling("began", meaning=_MEANING) if entry.began else Telling("over")
            event = replace(
                entry,
                id=clock.new_id(),
                fault=EVENT + finding.id,
                hint=spelled(finding.remedy, grouping.shell),
                pending=tuple(sorted(grouping.receivers)),
                telling=replace(stage, lead=finding.id, faults=((finding.id, finding.text),)),
            )
            self._log.merge([event])
        self._local.keep(self._log)

    async def _deliver(self) -> None:
        """Give each receiver its pending messages in their order."""
        for name, channel in self._notifier.channels.items():
            for entry in [each for each in self._log.entries if name in each.pending]:
                message = fault_message(self._settings.system.name, entry)
                if reason := await deliver(channel, message, self._clock.now()):
                    self._notifier.note_failure(name, reason)
                    break
                self._notifier.failures.pop(name, None)
                self._log.delivered(entry, name)
                self._local.keep(self._log)
                log_event("alert delivered", to=name, subject=message.subject)
        self._retry_at = self._clock.monotonic() + _RETRY_S
