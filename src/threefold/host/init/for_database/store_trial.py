"""Tests the stores of a new folder, and measures them and the database. A failure is a result, and is not raised."""

from __future__ import annotations

import asyncio
import os
import statistics
import tempfile
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from itertools import combinations
from pathlib import Path
from typing import Final

from threefold.health.checks.attack import probe_keeping
from threefold.health.checks.clock_check import ClockCheck
from threefold.health.requirements.activity import (
    ASSUMED,
    Activity,
    Counters,
    activity_between,
    database_bytes,
    read_counters,
)
from threefold.host.init.create import BUCKET
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.for_database.download_rate import measure_download
from threefold.host.init.from_stores.given import given_stores, serving_disks
from threefold.kernel import local_files
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, Refused, ThreefoldError, Unavailable
from threefold.kernel.output.finding import Finding
from threefold.protect.leader.log_init import require_separate
from threefold.settings.opened_stores import config_of
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import Store, places_of
from threefold.settings.store_markers import mark_new_system
from threefold.storage.quorum.object_keys import FORMAT
from threefold.storage.server.server_process import create_bucket
from threefold.storage.stores.address import StoreConfig
from threefold.storage.stores.environment import identity_of
from threefold.storage.stores.keeping import Keeping
from threefold.storage.stores.open_store import open_store
from threefold.storage.stores.probe import probe
from threefold.storage.stores.store import CreateResult, ObjectStore

_FROM_STORES: Final = "`threefold init --from-stores` brings it back"
_WRITES: Final = 7
_ENTRY_BYTES: Final = 1024  # the compressed WAL of a small commit
_SAMPLE_S: Final = 5.0
_ASSUMED_BYTES: Final = 1e9


@dataclass(frozen=True, slots=True)
class StoreTrial:
    """The result for one store. ``problem`` is "" if it has passed. ``write_s`` is the time of a small create."""

    write_s: float | None = None
    problem: str = ""
    hint: str = ""
    has_system: bool = False


@dataclass(frozen=True, slots=True)
class Trial:
    """What was measured, with the stores by their names."""

    stores: Mapping[str, StoreTrial]
    activity: Activity = ASSUMED
    database_bytes: float = _ASSUMED_BYTES
    keeping: tuple[Keeping, ...] = ()  # of the stores that have passed
    download_rate: int = 0  # bytes a second from those of them that a disaster leaves; 0 if it is unknown
    clocks: tuple[Finding, ...] = ()  # about wrong ones; they are compared if all stores have passed

    @property
    def failed(self) -> list[str]:
        """Return the names of the stores that have not passed."""
        return [name for name, each in self.stores.items() if each.problem]

    @property
    def has_system(self) -> bool:
        """Return whether a store already holds a system of this name."""
        return any(each.has_system for each in self.stores.values())


async def run_trial(settings: Settings, dsn: str | None, clock: Clock) -> Trial:
    """Test the stores, and meanwhile count the commits of the server at ``dsn``, if there is a login."""
    first = None
    with suppress(ThreefoldError):
        first = await read_counters(dsn) if dsn else None
    trial = await _test_stores(settings, clock)
    passed = [store for store in settings.store if store.name not in trial.failed]
    trial = replace(trial, keeping=tuple(await probe_keeping(settings, passed, clock)))
    if not trial.failed:
        with suppress(ThreefoldError):  # `check` compares them too
            trial = replace(trial, clocks=tuple(await ClockCheck(settings, clock).check()))
    if dsn and first:
        with suppress(ThreefoldError):
            trial = replace(trial, activity=await _activity_since(first, dsn, clock))
            trial = replace(trial, database_bytes=await database_bytes(dsn))
    return trial


async def _activity_since(first: Counters, dsn: str, clock: Clock) -> Activity:
    """Finish the count. It is extended only where it decides: on a server that writes, and has new statistics."""
    last = await read_counters(dsn)
    if not last.has_history and last.transaction_ids > first.transaction_ids:
        await clock.sleep(max(0.0, _SAMPLE_S - (last.at_s - first.at_s)))
        last = await read_counters(dsn)
    return activity_between(first, last)


async def _test_stores(settings: Settings, clock: Clock) -> Trial:
    """Time all stores first, and probe them afterwards: a probe's large object would delay the others' writes."""
    tested_as = _representatives(settings)
    results: dict[str, StoreTrial] = {}
    opened: list[tuple[Store, ObjectStore]] = []
    async with AsyncExitStack() as stack:
        for store in (each for each in settings.store if each.name in tested_as.values()):
            try:
                opened.append((store, await _open(settings, store, stack, clock)))
            except ThreefoldError as error:
                results[store.name] = StoreTrial(problem=error.message, hint=error.hint)
            except OSError as error:
                results[store.name] = StoreTrial(problem=f"cannot be opened: {error.strerror}")
        unmarked = await mark_new_system(settings, {store.name: client for store, client in opened})
        results |= {name: StoreTrial(problem=each.message, hint=each.hint) for name, each in unmarked.items()}
        opened = [(store, client) for store, client in opened if store.name not in unmarked]
        times = await asyncio.gather(*(_time_writes(client, clock) for _, client in opened))
        verdicts = await asyncio.gather(*(_verdict(store, client, clock) for store, client in opened))
        for (store, _), write_s, verdict in zip(opened, times, verdicts, strict=True):
            results[store.name] = replace(verdict, write_s=write_s)
        passed = {store.name: client for store, client in opened if not results[store.name].problem}
        results |= await _duplicates(passed, clock)
        at_site = places_of(settings.store)
        distant = [client for name, client in passed.items() if not at_site[name] and not results[name].problem]
        download_rate = await measure_download(distant, clock)
    return Trial({name: results[tested] for name, tested in tested_as.items()}, download_rate=download_rate)


async def _duplicates(stores: Mapping[str, ObjectStore], clock: Clock) -> dict[str, StoreTrial]:
    """Return a failure for each store that is an earlier one under another address."""
    failures = {}
    for first, second in combinations(stores, 2):
        try:
            await require_separate({name: stores[name] for name in (first, second)}, clock)
        except (Refused, Unavailable) as error:
            failures[second] = StoreTrial(problem=error.message, hint=error.hint)
    return failures


def _representatives(settings: Settings) -> dict[str, str]:
    """Name for each store the one whose test counts for it. Folders on one disk share a test."""
    first_on_disk: dict[int, str] = {}
    names = {store.name: store.name for store in settings.store}
    for store in (each for each in settings.store if each.is_served_here):
        disk = (settings.folder / local_files.STORAGE / store.name).stat().st_dev
        names[store.name] = first_on_disk.setdefault(disk, store.name)
    return names


async def _open(settings: Settings, store: Store, stack: AsyncExitStack, clock: Clock) -> ObjectStore:
    """Open a store until ``stack`` closes. Raises ThreefoldError, OSError."""
    if store.is_served_here:
        config = await stack.enter_async_context(
            _scratch_server(settings.folder / local_files.STORAGE / store.name, clock)
        )
    elif store.endpoint and _has_no_key(store):  # a server of another vendor does not know this machine's identity
        raise BadInput("it has no access key, and was not contacted", hint=_key_hint(store))
    else:
        config = config_of(settings, store)
    client = open_store(replace(config, name=store.name))
    stack.push_async_callback(client.close)
    return client


@asynccontextmanager
async def _scratch_server(folder: Path, clock: Clock) -> AsyncIterator[StoreConfig]:
    """Run a storage server on a temporary folder within ``folder``, so that the store itself stays new."""
    with tempfile.TemporaryDirectory(prefix="test-", dir=folder) as scratch:
        await asyncio.to_thread(create_bucket, Path(scratch), BUCKET)
        disks = given_stores([scratch], Dialogue())
        async with serving_disks(disks, clock):
            yield disks[0].config()


async def _time_writes(client: ObjectStore, clock: Clock) -> float | None:
    """Return the median time of a create like that of a commit, or None if the first one fails."""
    took: dict[str, float] = {}
    prefix = f"probe/{clock.new_id()}"
    for key in (f"{prefix}/{number}" for number in range(_WRITES)):
        began = clock.monotonic()
        if await client.create(key, os.urandom(_ENTRY_BYTES)) is not CreateResult.CREATED:
            break
        took[key] = clock.monotonic() - began
    if not took:
        return None
    await client.delete(list(took))
    return statistics.median(took.values())


async def _verdict(store: Store, client: ObjectStore, clock: Clock) -> StoreTrial:
    report = await probe(client, clock)
    if report.answers and isinstance(await client.read(FORMAT), bytes):
        return StoreTrial(
            problem="it already holds a system of this name, with another key", hint=_FROM_STORES, has_system=True
        )
    if report.passed:
        return StoreTrial()
    fault = next(each for each in report.findings if each.is_fault)
    if not report.answers and _has_no_key(store):
        identity = f"It was tried with this machine's identity. To use a key, {_key_hint(store)}"
        return StoreTrial(problem=fault.text, hint=f"{fault.remedy}. {identity}")
    return StoreTrial(problem=fault.text, hint=fault.remedy)


def _has_no_key(store: Store) -> bool:
    """Decide whether neither the settings nor the provider's variables say how to log in to a bucket."""
    return store.secret is None and not identity_of(store.kind)


def _key_hint(store: Store) -> str:
    keys = " and ".join(each.key for each in store.kind.credentials)
    return f"set {keys} in its [[store]] (docs/howto/stores)"
