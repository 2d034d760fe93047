"""Reads which processes use a system's stores, and decides from that whether a feature may be used.

Earlier builds do not register. They are found by their beacons, which lack the mark of `DocumentFormat`, and by their
request counts (storage/traffic/request_counts.py), and count as knowing no feature.

A service with a name counts until it is upgraded or an operator removes it. Short commands, and services that are known
by their request counts only, have no successor that could replace them, so they count for a limited time. Containers
that get a new host name at each start would fill the list: of the long silent services of one role and version, only
the newest is kept.

This keeps old processes working. The data's safety does not depend on it: a process that was missed refuses a format
that it does not know.

`Liveness` finds the known processes that visibly run: this host has the process, or its beacon changes while it is
watched.

The leader's and an agent's beacon name the host and the process id. A sentinel's beacon has only the sentinel's name,
by default that of its host. Sentinels with other names are recognised if as many run as are registered. The other
services have no such beacon.
"""

from __future__ import annotations

import asyncio
import math
import re
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from operator import attrgetter
from typing import Any, Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.errors import NotFound, Refused, TooFewStores, Unavailable
from threefold.kernel.features import Feature
from threefold.kernel.majority import QUORUM
from threefold.kernel.report import Report
from threefold.protect.registry import registration
from threefold.protect.registry.known_processes import COMMANDS, EARLIER_BUILDS, LEADER, KnownProcess, why_held_back
from threefold.protect.registry.registration import pid_of, runs_here
from threefold.protect.reports import leader_beacon
from threefold.protect.reports.wake_up import current_leader
from threefold.protect.sites import agent_beacon, monitor_report
from threefold.storage.files.set_stores import stored_sets
from threefold.storage.stores.beacons import PREFIX, Beacon, accepted_by, list_beacons
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.store import ObjectStore, Unknown, list_keys
from threefold.storage.traffic import request_counts
from threefold.storage.traffic.traffic_recorder import counts_beacon

_BEACON: Final = DocumentFormat("beacon")
_TIMEOUT_S: Final = 5.0
_SERVICE_SILENCE: Final = timedelta(seconds=1800)  # a service saves its request counts every ten minutes
_COMMAND_SILENCE: Final = timedelta(days=35)  # longer than the period of a monthly job
_FIRST_REVIEW_S: Final = 3600.0
_REVIEW_INTERVAL_S: Final = 24 * 3600.0
_COUNTS: Final = frozenset(
    request_counts.key_of(verb) for verb in request_counts.PERMANENT_VERBS | registration.COMMAND_VERBS
)
_TIMING_ROLES: Final = frozenset({"protect", "standby", "sentinel"})
_STATUS_PREFIXES: Final = (agent_beacon.PREFIX, monitor_report.PREFIX)

Copies = Mapping[str, object]  # each store's answer to a read
_PREFIXES: Final = {"protect": leader_beacon.LEADER, "standby": agent_beacon.PREFIX, "sentinel": monitor_report.PREFIX}
_WATCHED_S: Final = 5.0  # the beacons change at least every three seconds
_POLL_S: Final = 0.5


class Registry:
    """The processes of one system. Each call reads the stores."""

    def __init__(self, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> None:
        self._stores = stores
        self._keyring = keyring
        self._clock = clock

    async def processes(self, *, watch: bool = False) -> list[KnownProcess]:
        """The processes that count, by name. ``watch``: take some seconds to set ``running``. Raises Unavailable."""
        found = sorted(self._counting(await self._all()), key=lambda each: each.name)
        running = await Liveness(self._stores, self._keyring, self._clock, found).running(found) if watch else set()
        return [replace(each, running=each in running) for each in found]

    async def gate(self, feature: Feature, *, takes_over: bool = False) -> str:
        """A `FeatureGate`. ``takes_over``: the caller is about to replace the leader, whose beacon does not count."""
        try:
            found = await self.processes()
        except Unavailable as error:
            return error.message
        return why_held_back((each for each in found if not (takes_over and each.name == LEADER)), feature)

    async def leader_may_idle(self) -> bool:
        """Whether all processes know idle beacons, and only the leader runs of those that time its beacon."""
        try:
            found = await self.processes()
        except Unavailable:
            return False
        timing = [each for each in found if each.role in _TIMING_ROLES and self._may_run(each)]
        return not why_held_back(found, Feature.IDLE_BEACONS) and [each.role for each in timing] == ["protect"]

    def _may_run(self, process: KnownProcess) -> bool:
        runs = registration.runs_here(process)
        return not process.seen or self._age(process.seen) < _SERVICE_SILENCE if runs is None else runs

    async def require_files(self) -> None:
        """Check that the files agent may write. Raises Refused, Unavailable.

        Only the first set is held back. Later, commits may wait for the agent, and a stop would protect nothing.
        """
        if not await stored_sets(self._stores) and (reason := await self.gate(Feature.FILES)):
            raise Refused(reason, hint="upgrade Threefold first: `threefold upgrade check` lists the steps")

    async def forget(self, name: str, *, force: bool = False) -> list[str]:
        """Remove a retired process. Returns the stores that still show it. Raises NotFound, Refused, Unavailable.

        ``force``: without checking whether it runs.
        """
        found = await self._all()
        named = [each for each in found if each.name == name]
        keys = [key for each in named for key in each.keys]
        if not keys:
            raise NotFound(f"process {name} not found", hint="`threefold upgrade check` lists the names")
        if name == LEADER:
            raise Refused(
                "cannot remove the leader: other protection services and agents need its beacon",
                hint="start this version's `threefold protect` in its place",
            )
        if name != EARLIER_BUILDS and not force:
            await self._require_stopped(named, found)
        if name == EARLIER_BUILDS:
            done = set(self._stores).intersection(*await asyncio.gather(*map(self._clear_counts, keys)))
        else:
            done = await self._delete(sorted({*keys, *self._expired_keys(found)}))
        if len(done) < QUORUM:
            raise Unavailable(f"fewer than two stores removed {name}", hint="see `threefold store status`")
        return [] if name == EARLIER_BUILDS else sorted(self._stores.keys() - done)

    async def _require_stopped(self, named: Sequence[KnownProcess], found: Sequence[KnownProcess]) -> None:
        """Check that the ``named`` processes have stopped, before their registration is removed.

        Raises Refused if one of them runs, or may run on another host.
        """
        name = named[0].name
        if await Liveness(self._stores, self._keyring, self._clock, found).running(named):
            raise Refused(f"cannot remove {name}: it is running", hint="stop it first, or restart it with this version")
        elsewhere = [each for each in named if registration.is_service(each) and registration.runs_here(each) is None]
        age = min((self._age(each.seen) for each in elsewhere), default=registration.SILENCE)
        if age < registration.SILENCE:
            minutes = math.ceil((registration.SILENCE - age) / timedelta(minutes=1))
            hint = f"stop it, then run this on {named[0].host}, or here in {minutes} min; if that host is lost,"
            if named[0].host == socket.gethostname():
                hint = f"stop its container, then run this in {minutes} min, or"
            raise Refused(
                f"cannot remove {name}: it has registered recently, and may still be running",
                hint=f"{hint} add --force",
            )

    async def review(self, report: Report) -> None:
        """Each day, delete expired registrations and warn of features that are held back. Runs until cancelled."""
        pause = _FIRST_REVIEW_S
        while True:
            await self._clock.sleep(pause)
            try:
                found = await self._all()
            except Unavailable:
                continue
            pause = _REVIEW_INTERVAL_S
            if expired := self._expired_keys(found):
                await self._delete(expired)
            for feature in Feature:
                if reason := why_held_back(self._counting(found), feature):
                    report("a feature is held back", level="warning", reason=reason, hint="threefold upgrade check")

    async def _all(self) -> list[KnownProcess]:
        listings = await answers_before_deadline(self._stores, lambda store: list_keys(store, PREFIX), _TIMEOUT_S)
        listed = {name: keys for name, keys in listings.items() if keys is not None}
        if len(listed) < QUORUM:
            raise _unknown()
        keys = sorted({key for each in listed.values() for key in each if _shows_process(key)})
        stores = {name: self._stores[name] for name in listed}
        read = dict(zip(keys, await asyncio.gather(*(_read(stores, key) for key in keys)), strict=True))
        found = [self._registered(key, read[key]) for key in keys if key.startswith(registration.PREFIX)]
        found.append(self._of_counts({key: read[key] for key in keys if key in _COUNTS}))
        return [*filter(None, found), *self._of_beacons(read)]

    def _registered(self, key: str, answers: Copies) -> KnownProcess | None:
        copies = registration.beacon_at(key).copies_in(answers, self._keyring)
        if newest := copies.newest:
            return newest.process(key)
        if copies.absent + len(copies.unknown_keys) == len(answers):
            return None  # a process with another log's key is not one of this system
        if copies.absent >= QUORUM:
            return None  # a stray file on one store
        return KnownProcess(key.removeprefix(registration.PREFIX), "unreadable", (key,))

    def _of_beacons(self, read: Mapping[str, Copies]) -> list[KnownProcess]:
        """The leader, agents and sentinels of earlier builds. An agent has a sentinel's beacon too."""
        found: dict[str, KnownProcess] = {}
        for key, answers in read.items():
            if (key == leader_beacon.LEADER or key.startswith(_STATUS_PREFIXES)) and (
                old := self._unmarked(key, answers)
            ):
                first = found.get(old.name)
                found[old.name] = replace(first, keys=(*first.keys, key)) if first else old
        return list(found.values())

    def _unmarked(self, key: str, answers: Copies) -> KnownProcess | None:
        beacon = _any_status(key, order=lambda each: each.get("at", ""))
        intact = beacon.copies_in(answers, self._keyring).by_store
        bodies = {store: body for store, body in answers.items() if store in intact and isinstance(body, bytes)}
        unmarked = [intact[store] for store, body in bodies.items() if not _BEACON.is_marked(body, key, self._keyring)]
        if len(intact) - len(unmarked) >= QUORUM:
            return None  # the third store has missed the newer writes
        record = max(unmarked, key=beacon.order, default=None)
        if record is None:
            return None
        name = key.replace(f"{monitor_report.PREFIX}agent-", agent_beacon.PREFIX).removeprefix(f"{PREFIX}/")
        role = "protect" if name == LEADER else "standby" if name.startswith("agent-") else "sentinel"
        return KnownProcess(name, role, (key,), record.get("host", ""), record.get("at", ""))

    def _of_counts(self, read: Mapping[str, Copies]) -> KnownProcess | None:
        seen: dict[str, str] = {}
        for key, answers in read.items():
            verb, at = key.removeprefix(request_counts.PREFIX), self._counts(key, answers).earlier_build
            if at and self._age(at) <= (
                _SERVICE_SILENCE if verb in request_counts.PERMANENT_VERBS else _COMMAND_SILENCE
            ):
                seen[verb] = at
        if not seen:
            return None
        return KnownProcess(
            EARLIER_BUILDS, ", ".join(seen), tuple(map(request_counts.key_of, seen)), seen=max(seen.values())
        )

    def _counts(self, key: str, answers: Copies) -> request_counts.TrafficRecord:
        copies = counts_beacon(key.removeprefix(request_counts.PREFIX)).copies_in(answers, self._keyring)
        order = attrgetter("beat", "earlier_build")
        return max(copies.by_store.values(), key=order, default=request_counts.TrafficRecord())

    async def _clear_counts(self, key: str) -> set[str]:
        """Keep the counts, without the note that an earlier build wrote them. Returns the stores that did it."""
        record = self._counts(key, await _read(self._stores, key))
        cleared = replace(record, beat=record.beat + 1, earlier_build="")
        beacon = replace(counts_beacon(key.removeprefix(request_counts.PREFIX)), timeout_s=_TIMEOUT_S)
        return accepted_by(await beacon.write(self._stores, cleared, self._keyring, self._clock))

    async def _delete(self, keys: Sequence[str]) -> set[str]:
        return accepted_by(await answers_before_deadline(self._stores, lambda store: store.delete(keys), _TIMEOUT_S))

    def _counting(self, found: Sequence[KnownProcess]) -> list[KnownProcess]:
        silent = {each for each in found if each.version and self._age(each.seen) > _COMMAND_SILENCE}
        services = sorted((each for each in silent if each.role != COMMANDS), key=lambda each: (each.seen, each.keys))
        newest = {(each.role, each.version, each.features): each for each in services}
        expired = silent - set(newest.values())
        return [each for each in found if each not in expired]

    def _expired_keys(self, found: Sequence[KnownProcess]) -> list[str]:
        return [key for each in set(found) - set(self._counting(found)) for key in each.keys]

    def _age(self, at: str) -> timedelta:
        return self._clock.now() - datetime.fromisoformat(at)


def _shows_process(key: str) -> bool:
    return key == leader_beacon.LEADER or key in _COUNTS or key.startswith((registration.PREFIX, *_STATUS_PREFIXES))


async def _read(stores: Mapping[str, ObjectStore], key: str) -> Copies:
    """The definite answers, of at least two stores. Raises Unavailable."""
    answers = await answers_before_deadline(stores, lambda store: store.read(key), _TIMEOUT_S)
    definite = {name: answer for name, answer in answers.items() if not isinstance(answer, Unknown)}
    if len(definite) < QUORUM:
        raise _unknown()
    return definite


def _any_status(key: str, order: Callable[[dict[str, Any]], Any]) -> Beacon[dict[str, Any]]:
    """Return the beacon of a leader, an agent or a sentinel, as plain JSON: the build that writes it may be any."""
    return Beacon(key, _BEACON, dict, order=order)


def _unknown() -> Unavailable:
    return TooFewStores("too few stores answer to know which versions of Threefold run")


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
        beacon = _any_status(key, order=lambda each: (each.get("epoch", 0), each.get("at", "")))
        record = beacon.copies_in(first, self._keyring).newest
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
