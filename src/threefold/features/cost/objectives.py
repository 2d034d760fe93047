"""Determines RPO and RTO of each configuration, and the cheapest one that meets the objectives. Pure.

The protocol guarantees the RPO: zero with durability sync, at most ``max_lag`` with async. The RTO is based on the last
recovery or switchover. If there was none, it is estimated from other measurements, and the explanation says so.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from typing import Final

from threefold.features.cost.measurements import Measurements
from threefold.features.cost.model import Assumptions, Costs, ProtectionPlan, costs, recovery_bytes
from threefold.kernel.output.words import exact_duration
from threefold.storage.traffic.prices import Prices, Provider

_READS_AT_ONCE: Final = 4  # the number of parallel reads in a recovery
_START_S: Final = 10.0  # for PostgreSQL to start, replay and promote; see bench/README.md
_SWITCH_S: Final = 5.0  # from the decision to the first confirmed change; see the same page
_WAYS: Final = (("sync", "warm"), ("sync", "cold"), ("async", "warm"), ("async", "cold"))


@dataclass(frozen=True, slots=True)
class Rto:
    """The time until the CRM accepts changes again; None if unknown.

    ``why``: how the value was determined, or which measurement is missing.
    """

    seconds: float | None
    why: str


@dataclass(frozen=True, slots=True)
class Objectives:
    """The required RPO and RTO in seconds; None: no requirement."""

    rpo_s: float | None = None
    rto_s: float | None = None


@dataclass(frozen=True, slots=True)
class PricedPlan:
    """A priced configuration. ``misses``: the objectives that it does not meet.

    If the RTO is unknown, ``costs`` does not include downtime.
    """

    choice: ProtectionPlan
    costs: Costs
    misses: tuple[str, ...]
    rto_known: bool


def rto_warm(measured: Measurements, *, automatic: bool, notices_s: float, detects_s: float) -> Rto:
    """The RTO with a warm standby.

    ``notices_s``: the time until an administrator confirms the switchover, if it is not automatic. ``detects_s``: the
    time until the failure detector declares the site as failed.
    """
    first, who = (
        (detects_s, "to detect the failure") if automatic else (notices_s, "until an administrator confirms it")
    )
    if measured.switched_s is not None:
        return Rto(
            first + measured.switched_s, f"{first:.0f} s {who}, and the last switchover ({measured.switched_s:.1f} s)"
        )
    return Rto(
        first + _SWITCH_S,
        f"{first:.0f} s {who}, and {_SWITCH_S:.0f} s for the switchover (an estimate: none was measured)",
    )


def rto_cold(measured: Measurements, *, notices_s: float) -> Rto:
    """The RTO without a warm standby: an administrator starts a recovery."""
    who = f"{notices_s:.0f} s until an administrator acts"
    if measured.recovered_s is not None:
        return Rto(notices_s + measured.recovered_s, f"{who}, and the last recovery ({measured.recovered_s:.1f} s)")
    wanted = recovery_bytes(measured.growth)
    if not measured.read_bytes_s or not measured.growth.base:
        return Rto(None, "unknown: no recovery was measured yet; run `threefold recover` into an empty directory")
    reads = wanted / (measured.read_bytes_s * _READS_AT_ONCE)
    speed = measured.read_bytes_s * _READS_AT_ONCE / 1e6
    return Rto(
        notices_s + reads + _START_S,
        f"{who}, {wanted / 1e6:.0f} MB at the measured {speed:.0f} MB/s, and {_START_S:.0f} s to start PostgreSQL "
        "(an estimate: no recovery was measured)",
    )


def price_plans(
    measured: Measurements,
    now: ProtectionPlan,
    prices: Prices,
    assumed: Assumptions,
    rtos: dict[str, Rto],
    wanted: Objectives,
) -> list[PricedPlan]:
    """Price all configurations, cheapest first: each with the current stores, and with the cheapest providers.

    Only combinations of three different providers that document conditional writes are considered. The retention policy
    is not changed. ``rtos``: the RTO for each kind of standby.
    """
    found = []
    for durability, standby in _WAYS:
        rto = rtos[standby]
        known = rto.seconds is not None
        misses = tuple(_misses(durability, standby, now.lag_s, rto, wanted))
        way = replace(now, durability=durability, standby=standby, rto_s=rto.seconds or 0.0)
        options = [way.moved_to(three) for three in triples(prices.providers.values())]
        priced = [(costs(measured, each, prices, assumed), each) for each in options]
        if priced:
            best = min(priced, key=lambda each: each[0].total)
            found.append(PricedPlan(best[1], best[0], misses, known))
        found.append(PricedPlan(way, costs(measured, way, prices, assumed), misses, known))
    return sorted(found, key=lambda each: each.costs.total)


def cheapest(all_: Sequence[PricedPlan]) -> PricedPlan | None:
    return next((each for each in all_ if not each.misses), None)


def triples(providers: Iterable[Provider]) -> Iterable[tuple[Provider, ...]]:
    return combinations([each for each in providers if each.may_vote], 3)


def _misses(durability: str, standby: str, lag_s: float, rto: Rto, wanted: Objectives) -> Iterable[str]:
    rpo_s = 0.0 if durability == "sync" else lag_s
    if wanted.rpo_s is not None and rpo_s > wanted.rpo_s:
        yield f"async may lose the last {exact_duration(rpo_s)}, more than {exact_duration(wanted.rpo_s)}"
    if rto.seconds is None:  # also without a required RTO, because the costs do not include downtime
        yield f"the RTO is unknown ({standby}), so the cost of downtime is not included"
    elif wanted.rto_s is not None and rto.seconds > wanted.rto_s:
        yield f"{standby} has an RTO of {exact_duration(rto.seconds)}, more than {exact_duration(wanted.rto_s)}"
