"""The actions scrub and repair: `threefold store scrub` and `threefold store repair`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from math import ceil, inf
from typing import Final

from threefold.features.console.actions.action import ConsoleAction, Fields, Preview
from threefold.features.console.console_visit import Visit
from threefold.features.console.store_facts import StoredContents, contents_of
from threefold.features.cost.measurements import YearlyTraffic
from threefold.features.cost.model import requests_cost, transfer_cost
from threefold.features.drill.reports.report_words import money
from threefold.kernel.errors import BadInput, NotFound, Unavailable
from threefold.kernel.output.words import duration, plural, size
from threefold.settings.price_table import prices_of, providers_of
from threefold.settings.sections.sections import Settings
from threefold.upkeep.prune.merged_listing import StoreListing

_NO_LIMIT: Final = "none"
_RATES: Final = {"20MB/s": 20e6, "100MB/s": 100e6, _NO_LIMIT: inf}  # the first is the default
_ASSUMED_BYTES_S: Final = 50e6  # until a throughput was measured
_START_S: Final = 3.0
_OBJECTS_AT_ONCE: Final = 8
_LOSES: Final = "Nothing. Work goes on, and a copy is replaced only by a verified one."


async def _prepare_scrub(visit: Visit, fields: Fields) -> Preview:
    rate, contents = _rate_of(fields), await contents_of(visit)
    held = {name: each.total for name, each in contents.stores.items()}
    largest = max(held.values(), key=lambda each: each.bytes, default=StoreListing())
    happens = [
        f"Every object on {', '.join(held)} is read and verified: {_amount(largest)} on each store, {_speed(rate)}.",
        "Missing and damaged copies are repaired from the other stores.",
    ]
    if contents.scrub.run and not contents.scrub.finished:
        happens.insert(0, "The unfinished scrub continues where it stopped, so it needs less than is stated here.")
    flows = {name: YearlyTraffic(get=each.objects, bytes_in=each.bytes) for name, each in held.items()}
    return Preview(
        "Scrub the stores",
        "Start the scrub",
        ["store", "scrub", *_rate_option(rate)],
        happens,
        f"{_takes(contents, largest, rate)} A cancelled scrub continues at the next start.",
        _LOSES,
        [f"{name} does not answer, so the scrub will be incomplete." for name in contents.silent],
        costs=_costs(visit.system.settings, flows),
        facts={"rate": rate, "rates": list(_RATES)},
    )


async def _prepare_repair(visit: Visit, fields: Fields) -> Preview:
    name, rate, contents = fields.get("store", ""), _rate_of(fields), await contents_of(visit)
    members = sorted({*contents.stores, *contents.silent})
    if name not in members:
        raise NotFound(f"store not found: {name}", hint=f"the stores are {', '.join(members)}")
    preview = Preview(f"Repair {name}", "Start the repair", ["store", "repair", name, *_rate_option(rate)], (), "")
    if name in contents.silent:
        refusal = Unavailable(f"cannot read {name}: {contents.silent[name]}", hint="bring the store back first")
        return replace(preview, refusal=refusal)
    lacking = _lacking(contents, name)
    damaged = sum(each.store == name and each.what == "damaged" and not each.mended for each in contents.scrub.findings)
    happens = [
        f"The listing of {name} is compared with those of the other stores.",
        f"What {name} lacks is copied to it, {_speed(rate)}: "
        + (f"about {_amount(lacking)}." if lacking.objects else "by the number of its objects, nothing."),
        f"The last scrub left {plural(damaged, 'damaged object')} there, which the repair tries to replace."
        if damaged
        else "Only a scrub finds damaged objects, and the last one left none there."
        if contents.scrub.run
        else "Only a scrub finds damaged objects, and none has run yet.",
    ]
    flows = dict.fromkeys(contents.stores, YearlyTraffic(get=lacking.objects, bytes_in=lacking.bytes))
    flows[name] = YearlyTraffic(put=lacking.objects, get=lacking.objects, bytes_out=lacking.bytes)
    return replace(
        preview,
        happens=happens,
        takes=_takes(contents, lacking, rate),
        loses=_LOSES,
        warnings=[f"{each} does not answer, so what only it has is not copied." for each in contents.silent],
        costs=_costs(visit.system.settings, flows),
        facts={"rate": rate, "rates": list(_RATES), "store": name},
    )


def _lacking(contents: StoredContents, name: str) -> StoreListing:
    """Estimate what the store ``name`` lacks: for each purpose, the difference to the store that has most."""
    lacking = StoreListing()
    for purpose, own in contents.stores[name].holds.items():
        lacking.objects += max(each.holds[purpose].objects for each in contents.stores.values()) - own.objects
        lacking.bytes += max(each.holds[purpose].bytes for each in contents.stores.values()) - own.bytes
    return lacking


def _rate_of(fields: Fields) -> str:
    rate = fields.get("rate", next(iter(_RATES)))
    if rate not in _RATES:
        raise BadInput(f"invalid rate {rate!r}", hint=f"choose one of {', '.join(_RATES)}")
    return rate


def _rate_option(rate: str) -> list[str]:
    return [] if rate == _NO_LIMIT else [f"--rate={rate}"]


def _speed(rate: str) -> str:
    return "without a rate limit" if rate == _NO_LIMIT else f"at {rate} at most"


def _amount(listing: StoreListing) -> str:
    return f"{size(listing.bytes)} in {plural(listing.objects, 'object')}"


def _takes(contents: StoredContents, work: StoreListing, rate: str) -> str:
    """The copies of an object are read one after the other, and several objects in parallel."""
    latency_s = sum(each.today.p50_ms for each in contents.stores.values()) / 1000
    transfer_s = work.bytes / min(_RATES[rate], contents.bytes_s or _ASSUMED_BYTES_S)
    return f"About {duration(ceil(_START_S + transfer_s + work.objects * latency_s / _OBJECTS_AT_ONCE))}."


def _costs(settings: Settings, flows: Mapping[str, YearlyTraffic]) -> str:
    try:
        prices = prices_of(settings)
        providers = providers_of(settings, prices)
    except BadInput as error:
        return f"Unknown: {error.message}."
    amount = sum(
        requests_cost(flow, providers[name]) + transfer_cost(flow, providers[name], 0) for name, flow in flows.items()
    )
    if guessed := [name for name in flows if providers[name].is_guessed]:
        return f"Unknown: the price table lacks the provider of {', '.join(guessed)}."
    if not amount:
        return "No fees for requests or transfer."
    return f"Requests and transfer: {money(amount, prices.currency)}, by the prices of {prices.dated}."


ACTIONS = [
    ConsoleAction("scrub", "/stores", _prepare_scrub, group="stores"),
    ConsoleAction("repair", "/stores", _prepare_repair, group="stores"),
]
