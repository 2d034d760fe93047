"""Finds the known processes that visibly run: this host has the process, or its beacon changes while it is watched.

The leader's and an agent's beacon name the host and the process id. A sentinel's beacon has only the sentinel's name,
by default that of its host. Sentinels with other names are recognised if as many run as are registered. The other
services have no such beacon.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from threefold.features.failover import agent_beacon
from threefold.features.failover.detection import monitor_report
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.protect.registry.known_processes import KnownProcess
from threefold.protect.registry.registration import pid_of, runs_here
from threefold.protect.reports import leader_beacon
from threefold.protect.reports.wake_up import current_leader
from threefold.storage.stores.beacons import decode_copies, list_beacons
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.store import ObjectStore

_BEACON: Final = DocumentFormat("beacon")
_PREFIXES: Final = {"protect": leader_beacon.LEADER, "standby": agent_beacon.PREFIX, "sentinel": monitor_report.PREFIX}
_WATCHED_S: Final = 5.0  # the beacons change at least every three seconds
_POLL_S: Final = 0.5


class Liveness:
    """Finds out which registered processes still run. ``known`` holds all processes of the system."""

    def __init__(
        self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, known: Sequence[KnownProcess]
    ) -> None:
        self._stores = stores
        self._keyring = keyring
        self._clock = clock
        self._sentinels = [each for each in known if each.role == "sentinel"]

    async def running(self, processes: Sequence[KnownProcess]) -> set[KnownProcess]:
        """Those of ``processes`` that run. Takes some seconds if one of them has a beacon that stays the same."""
        running = {each for each in processes if runs_here(each)}
        roles = {each.role for each in processes if each not in running} & _PREFIXES.keys()
        listed = await list_beacons(self._stores, "") if roles else []
        found = await asyncio.gather(
            *(
                self._writers(role, key, processes)
                for role in roles
                for key in listed
                if key.startswith(_PREFIXES[role]) and not key.startswith(f"{monitor_report.PREFIX}agent-")
            )
        )
        running.update(each for _, writers in filter(None, found) for each in writers)
        if sum(role == "sentinel" for role, _ in filter(None, found)) >= len(self._sentinels):
            running.update(self._sentinels)
        return running & set(processes)

    async def _writers(
        self, role: str, key: str, processes: Sequence[KnownProcess]
    ) -> tuple[str, list[KnownProcess]] | None:
        """The role, and the processes that write this beacon; None unless it was seen to change."""
        first = await self._copies(key)
        records = decode_copies(first, lambda body: _BEACON.open(body, key, self._keyring, dict))
        record = records.newest(lambda each: (each.get("epoch", 0), each.get("at", "")))
        if record is None or "stopped" in (record.get("state"), record.get("role")):
            return None
        writers = [each for each in processes if each.role == role and _writes(each, key, record)]
        if not writers and role != "sentinel":
            return None
        if role == "protect" and record.get("state") == "streaming":
            await current_leader(self._stores, self._keyring, self._clock)
        deadline = self._clock.monotonic() + _WATCHED_S
        while self._clock.monotonic() < deadline:
            await self._clock.sleep(_POLL_S)
            if any(first.setdefault(store, body) != body for store, body in (await self._copies(key)).items()):
                return role, writers
        return None

    async def _copies(self, key: str) -> dict[str, bytes]:
        answers = await answers_before_deadline(self._stores, lambda store: store.read(key))
        return {store: answer for store, answer in answers.items() if isinstance(answer, bytes)}


def _writes(process: KnownProcess, key: str, record: Mapping[str, Any]) -> bool:
    if not process.version:
        return key in process.keys
    if process.role == "sentinel":
        return key == monitor_report.key_of(re.sub(r"[^a-z0-9-]+", "-", process.host.lower()).strip("-")[:63])
    return (record.get("host"), str(record.get("pid"))) == (process.host, pid_of(process))
