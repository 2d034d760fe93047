"""Reads the price table, and measures the traffic and the contents of the stores for the cost report."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from typing import Final

from threefold.features.cost.cost_report import CostReport, report_of
from threefold.features.cost.measurements import (
    DAY_S,
    FIRST_FIGURES_S,
    Measurements,
    StoreContents,
    YearlyTraffic,
    bandwidth,
    growth,
    last_recovery,
    yearly,
)
from threefold.features.cost.model import kept_days_of
from threefold.features.cost.objectives import Objectives
from threefold.health.requirements.activity import read_counters
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.protect.components import Components, active_site_reader, journal_of
from threefold.protect.sites.switch_steps import StepKind
from threefold.settings.opened_stores import store_configs
from threefold.settings.price_table import providers_of, terms_of
from threefold.storage.stores.keeping_probe import late_freeing
from threefold.storage.traffic.prices import Prices
from threefold.storage.traffic.request_counts import FILES, LOG
from threefold.storage.traffic.traffic_recorder import read_traffic
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.revisions import original
from threefold.upkeep.prune.merged_listing import holdings, union

_PRIMARY_TIMEOUT_S: Final = 5.0


async def measure_cost(parts: Components, prices: Prices, objectives: Objectives) -> CostReport | None:
    """Compute the cost of the stores from their measured traffic and contents.

    This lists most objects of the stores. Returns None if no traffic was counted yet. Raises BadInput.
    """
    providers = providers_of(parts.settings, prices)
    priced = priced_stores(tuple(parts.stores), tuple(providers))
    notes: list[str] = []
    measured = await _measure(parts, priced, notes)
    if not measured.flows:
        return None
    notes += [
        f"{name} has no measurements yet: estimated from the other stores"
        for name in priced
        if name not in measured.flows
    ]
    at_site = [name for name, each in terms_of(parts.settings).items() if each.at_site]
    providers = {name: providers[name] for name in priced}
    return report_of(parts.settings, measured, providers, prices, objectives, notes, at_site=at_site)


def priced_stores(voters: tuple[str, ...], named: tuple[str, ...]) -> tuple[str, ...]:
    """The names of the three stores that the report prices: the voting stores that the settings name, then others.

    Another store is included if it replaces a voting store that the settings no longer name.
    """
    return (*voters, *(name for name in named if name not in voters))[:3]


async def _measure(parts: Components, priced: tuple[str, ...], notes: list[str]) -> Measurements:
    records, stored, database_bytes, failover_s, commits_s, kept_days = await asyncio.gather(
        read_traffic(parts.stores, parts.keyring),
        _stored(parts, notes),
        _database_bytes(parts),
        _last_failover_s(parts, notes),
        _commits_s(parts),
        _kept_days(parts, priced, notes),
    )
    now = parts.clock.now()
    seconds, flows = yearly(records, now)
    flows = {name: flows[name] for name in priced if name in flows}
    # A store that lags has few entries, and shows neither their number nor the growth of the log.
    fullest = max(flows.values(), key=lambda each: each.get(LOG, YearlyTraffic()).put, default={})
    recovery = last_recovery(records.values())
    return Measurements(
        seconds=seconds,
        flows=flows,
        growth=growth(replace(stored, days=seconds / DAY_S), fullest),
        entries=fullest.get(LOG, YearlyTraffic()).put,
        database_bytes=database_bytes,
        read_bytes_s=bandwidth(records.values()),
        recovered_s=recovery.seconds if recovery else None,
        switched_s=failover_s,
        commits_s=commits_s,
        kept_days=kept_days,
    )


async def _kept_days(parts: Components, priced: tuple[str, ...], notes: list[str]) -> dict[str, float]:
    """Return for how many days deleted objects take room, on the stores where they do."""
    keeping = await late_freeing([each for each in store_configs(parts.settings) if each.name in priced], parts.clock)
    days = {name: kept_days_of(each) for name, each in keeping.items()}
    for name, each in keeping.items():
        if each.period is None:
            why = (
                "never removes deleted objects"
                if each.expires is False
                else "keeps deleted objects for an unknown time"
            )
            notes.append(f"{name} {why}: priced with those of {days[name]:g} days")
    return days


async def _stored(parts: Components, notes: list[str]) -> StoreContents:
    """The objects that a complete store holds.

    A store that was unavailable may lack some. So packs and snapshots are collected from all stores, and the size of
    other objects is the largest that a store has.
    """
    unreadable: dict[str, str] = {}
    packs = {seen.key: max(seen.sizes.values()) async for seen in union(parts.stores, "packs", parts.clock, unreadable)}
    manifests = {original(seen.key) async for seen in union(parts.stores, "snapshots", parts.clock, unreadable)}
    largest = {
        prefix: max(each.bytes for each in (await holdings(parts.stores, prefix, parts.clock, unreadable)).values())
        for prefix in ("snapshots", "log", "bundles", FILES)
    }
    notes += [f"{name} could not be listed completely: {why}" for name, why in unreadable.items()]
    timed_packs = [(_time_in(key), size) for key, size in packs.items()]
    snapshot_times = [at for key in sorted(manifests) if (at := _time_in(key)) is not None]
    return StoreContents(
        packs=[(at, size) for at, size in timed_packs if at is not None],
        snapshots=snapshot_times,
        other=sum(largest.values()) - largest[FILES],
        files=largest[FILES],
    )


def _time_in(key: str) -> datetime | None:
    """The time in the name of a snapshot or pack, None if there is none. It is precise enough for an estimate."""
    try:
        return datetime.strptime(key.rpartition("/")[2].partition("-")[0], "%Y%m%dT%H%M%S%z")
    except ValueError:
        return None


async def _commits_s(parts: Components) -> float | None:
    """The primary's writing commits a second under async, where the log's entries do not show them. None if unknown."""
    if parts.settings.system.durability == "async":
        with suppress(ThreefoldError, TimeoutError):
            async with asyncio.timeout(_PRIMARY_TIMEOUT_S):
                if primary := (await active_site_reader(parts)()).primary:
                    counters = await read_counters(primary.dsn)
                    return counters.average.commits_s if counters.average.period_s >= FIRST_FIGURES_S else None
    return None


async def _database_bytes(parts: Components) -> float:
    try:
        catalogue = await Vault(parts.stores, parts.keyring, parts.clock).catalogue()
    except Unavailable:
        return 0.0
    return float(catalogue.summaries[-1].size) if catalogue.summaries else 0.0


async def _last_failover_s(parts: Components, notes: list[str]) -> float | None:
    """The seconds from the request of the last unplanned switch until the new site accepted writes, or None."""
    try:
        switches = await journal_of(parts).read()
    except Unavailable as error:
        notes.append(f"the journal of switches cannot be read now: {error.message}")
        return None
    serving_steps = [each.step(StepKind.SERVING) for each in switches.all if not each.planned]
    return next((step.seconds for step in reversed(serving_steps) if step is not None), None)
