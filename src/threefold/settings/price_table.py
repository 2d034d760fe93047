"""Reads the price table, and finds the provider and the terms of each store in the settings."""

from __future__ import annotations

from importlib.resources import files
from pathlib import Path
from typing import Final

from threefold.kernel.errors import BadInput
from threefold.kernel.parsing.text_file import read_text
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import places_of
from threefold.storage.terms import StoreTerms
from threefold.storage.traffic.prices import Prices, Provider, parse_prices

_SHIPPED: Final = "prices.toml"


def prices_of(settings: Settings, path: Path | None = None) -> Prices:
    """The table at ``path``, else the one in the settings, else the shipped one. Raises BadInput."""
    path = path or (settings.path(settings.cost.prices) if settings.cost.prices else None)
    if path is None:
        return parse_prices(shipped_prices(), "the shipped price table")
    return parse_prices(read_text(path, hint="to create one: threefold cost --write-prices FILE"), str(path))


def shipped_prices() -> str:
    return (files("threefold.storage.traffic") / _SHIPPED).read_text()


def providers_of(settings: Settings, prices: Prices) -> dict[str, Provider]:
    """The provider of each store in the settings. Raises BadInput if the table lacks one."""
    return {each.name: prices.provider_of(each.provider, each.url, each.endpoint) for each in settings.store}


def terms_of(settings: Settings) -> dict[str, StoreTerms]:
    """Return what each store charges and where it is.

    A faulty price table must not stop the protection, so the shipped one replaces it. `threefold cost` names the fault.
    """
    try:
        providers = providers_of(settings, prices_of(settings))
    except BadInput:
        providers = providers_of(settings, parse_prices(shipped_prices(), _SHIPPED))
    places = places_of(settings.store)
    return {each.name: StoreTerms(providers[each.name].put, places[each.name]) for each in settings.store}
