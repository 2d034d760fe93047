"""The report of `threefold cost`: the configured protection and its alternatives, with their costs. Does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from threefold.features.cost.measurements import Measurements
from threefold.features.cost.model import (
    Assumptions,
    Costs,
    ProtectionPlan,
    RetainedData,
    costs,
    kept_bytes,
    lost_changes,
    retained_data,
    single_store_costs,
)
from threefold.features.cost.objectives import Objectives, PricedPlan, Rto, cheapest, price_plans, rto_cold, rto_warm
from threefold.features.cost.projection import lagging_under
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.values import duration
from threefold.storage.terms import may_lag
from threefold.storage.traffic.prices import Prices, Provider, guess_note
from threefold.upkeep.prune.prune_wiring import policy_of

CONFIGURED: Final = "as it is"  # the configured retention, as a key in the JSON output
WITHOUT_LOG: Final = "without old log"  # likewise: the same snapshots, with log_between_copies = false
_RETENTIONS: Final = {
    "7 days, nothing older": {"pitr": 7, "daily": 0, "weekly": 0, "monthly": 0},
    "7 days, 4 weeks": {"pitr": 7, "daily": 7, "weekly": 4, "monthly": 0},
    "7 days, 4 weeks, a year": {"pitr": 7, "daily": 7, "weekly": 4, "monthly": 12},
    "30 days, a year": {"pitr": 30, "daily": 30, "weekly": 4, "monthly": 12},
}


@dataclass(frozen=True, slots=True)
class CostReport:
    """The content of the report. ``retentions``: for each policy, the data that it keeps and the yearly costs."""

    measured: Measurements
    prices: Prices
    assumed: Assumptions
    plan: ProtectionPlan
    costs: Costs
    rtos: Mapping[str, Rto]
    alternatives: Mapping[str, Costs]
    providers: Mapping[str, tuple[Provider, Costs]]
    retentions: Mapping[str, tuple[RetainedData, Costs]]
    objectives: Objectives
    considered: list[PricedPlan]
    notes: list[str]

    @property
    def saving_without_log(self) -> tuple[float, float]:
        """The bytes on each store, and the money for a year, that ``log_between_copies = false`` would save."""
        kept, paid = self.retentions[CONFIGURED]
        kept_then, paid_then = self.retentions.get(WITHOUT_LOG, (kept, paid))
        return kept.bytes - kept_then.bytes, paid.storage - paid_then.storage

    @property
    def kept(self) -> dict[str, float]:
        """The bytes of deleted objects in the steady state, on each store that keeps them for a while."""
        return {store: kept_bytes(self.measured.growth, days) for store, days in self.measured.kept_days.items()}

    @property
    def has_objectives(self) -> bool:
        return (self.objectives.rpo_s, self.objectives.rto_s) != (None, None)

    @property
    def lagging(self) -> str:
        """The store that has got most of the log in bundles, or ""."""
        return lagging_under(self.measured, self.plan.setup)

    @property
    def held_by_site(self) -> list[str]:
        """The stores that charge, and that get each entry because they must not lag behind a store at the site."""
        terms = self.plan.setup.terms
        return [store for store, each in terms.items() if each.charges and not may_lag(store, terms)]

    @property
    def by_store(self) -> dict[str, tuple[Provider, Costs]]:
        """The provider and the costs of each store."""
        return {
            name: (at, single_store_costs(self.measured, self.plan, name, at))
            for name, at in zip(self.plan.stores, self.plan.providers, strict=True)
        }


def report_of(
    settings: Settings,
    measured: Measurements,
    providers: Mapping[str, Provider],
    prices: Prices,
    objectives: Objectives,
    notes: list[str],
    *,
    at_site: Collection[str] = (),
) -> CostReport:
    """Calculate the report. ``providers``: the provider of each priced store, by the store's name."""
    configured = settings.cost
    assumed = Assumptions(**{name: getattr(configured, name) for name in Assumptions.__slots__})
    automatic = settings.failover.policy == "automatic"
    notices_s = configured.notice.total_seconds()
    rtos = {
        "warm": rto_warm(
            measured, automatic=automatic, notices_s=notices_s, detects_s=settings.failover.site_gone.total_seconds()
        ),
        "cold": rto_cold(measured, notices_s=notices_s),
    }
    policy = policy_of(settings)
    standby = settings.recovery.standby
    plan = ProtectionPlan(
        settings.system.durability,
        standby,
        tuple(providers.values()),
        policy,
        settings.system.max_lag.total_seconds(),
        rtos[standby].seconds or 0.0,
        tuple(providers),
        frozenset(name for name in providers if name in at_site),
    )
    measured = replace(measured, setup=plan.setup)
    alternatives = {
        f"{durability}, {standby_kind}": costs(
            measured,
            replace(plan, durability=durability, standby=standby_kind, rto_s=rtos[standby_kind].seconds or 0.0),
            prices,
            assumed,
        )
        for durability in ("sync", "async")
        for standby_kind in ("warm", "cold")
    }
    retentions = {CONFIGURED: policy}
    if policy.log_between_copies:
        retentions[WITHOUT_LOG] = replace(policy, log_between_copies=False)
    retentions |= {
        name: replace(policy, yearly=0, **{**days, "pitr": duration(f"{days['pitr']}d")})  # type: ignore[arg-type]
        for name, days in _RETENTIONS.items()
    }
    return CostReport(
        measured=measured,
        prices=prices,
        assumed=assumed,
        plan=plan,
        costs=costs(measured, plan, prices, assumed),
        rtos=rtos,
        alternatives=alternatives,
        providers={
            key: (each, single_store_costs(measured, plan, compared_store(plan), each))
            for key, each in prices.providers.items()
        },
        retentions={
            name: (
                retained_data(measured.growth, each),
                costs(measured, replace(plan, retention=each), prices, assumed),
            )
            for name, each in retentions.items()
        },
        objectives=objectives,
        considered=price_plans(measured, plan, prices, assumed, rtos, objectives),
        notes=[*notes, *filter(None, [guess_note(providers)])],
    )


def compared_store(plan: ProtectionPlan) -> str:
    """The store that is priced at each provider: the one with the highest price of a write."""
    terms = plan.setup.terms
    return max(plan.stores, key=lambda store: terms[store].write_price)


def facts(report: CostReport) -> dict[str, Any]:
    """The report as JSON. Amounts are for one year, in ``currency``."""
    best = cheapest(report.considered)
    saved_bytes, saved_money = report.saving_without_log
    return {
        "measured": True,
        "seconds": round(report.measured.seconds, 1),
        "enough": report.measured.enough,
        "missing_seconds": round(report.measured.missing_s, 1),  # above 0, the costs below are unreliable
        "currency": report.prices.currency,
        "prices": {"dated": report.prices.dated.isoformat(), "note": report.prices.note},
        "stores": dict(zip(report.plan.stores, (each.key for each in report.plan.providers), strict=True)),
        "guessed_prices": [name for name, (at, _) in report.by_store.items() if at.is_guessed],
        "bundled_store": report.lagging or None,
        "year": _rounded_costs(report.costs),
        "flows": {
            store: {purpose: asdict(flow) for purpose, flow in purposes.items()}
            for store, purposes in report.measured.flows.items()
        },
        "growth": asdict(report.measured.growth),
        "kept": {
            store: {"days": report.measured.kept_days[store], "bytes": round(kept)}
            for store, kept in report.kept.items()
        },
        "rto": {standby: {"seconds": rto.seconds, "why": rto.why} for standby, rto in report.rtos.items()},
        "rpo_seconds": report.plan.rpo_s,
        "lost_changes_at_least": round(lost_changes(report.measured, report.plan), 1),
        "assumptions": asdict(report.assumed),
        # If the RTO is unknown, `disasters` does not include the cost of downtime.
        "ways": {
            name: {**_rounded_costs(each), "rto_seconds": report.rtos[name.rpartition(", ")[2]].seconds}
            for name, each in report.alternatives.items()
        },
        "providers": {
            key: {"a_store": _rounded_costs(each), "create_if_absent": provider.create_if_absent}
            for key, (provider, each) in report.providers.items()
        },
        "retentions": {
            name: {**asdict(kept), **_rounded_costs(each)} for name, (kept, each) in report.retentions.items()
        },
        "saving_without_log": {"bytes": round(saved_bytes), "storage": round(saved_money, 2)},
        "considered": [_plan_facts(each) for each in report.considered],
        "cheapest": _plan_facts(best) if best is not None else None,
        "notes": report.notes,
    }


def _plan_facts(each: PricedPlan) -> dict[str, Any]:
    return {
        "durability": each.choice.durability,
        "standby": each.choice.standby,
        "providers": [provider.key for provider in each.choice.providers],
        "year": _rounded_costs(each.costs),
        "rto_known": each.rto_known,
        "misses": list(each.misses),
    }


def _rounded_costs(each: Costs) -> dict[str, float]:
    parts = {name: round(value, 2) for name, value in asdict(each).items()}
    return {**parts, "running": round(each.running, 2), "disasters": round(each.disasters, 2),
            "total": round(each.total, 2)}  # fmt: skip
