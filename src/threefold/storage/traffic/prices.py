"""Parses the price table, a dated TOML file. Pure.

The package includes a table (prices.toml); users can provide their own.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import date
from typing import Any, Final

from threefold.kernel.errors import BadInput
from threefold.kernel.network.loopback import is_private
from threefold.kernel.parsing.text_file import plain_blanks
from threefold.kernel.parsing.toml_text import parse_toml
from threefold.kernel.store_kinds import kind_of

OWN: Final = "own"
_SCHEMES: Final = {"s3": "aws-s3", "gs": "gcs", "az": "azure"}
_SHORT_NAMES: Final = {
    "aws": "aws-s3",
    "amazon": "aws-s3",
    "google": "gcs",
    "gcp": "gcs",
    "microsoft": "azure",
    "cloudflare": "r2",
    "backblaze": "b2",
}
_ASK: Final = ("documented", "ask")
_MAX_PRICE: Final = 10**15  # keeps every cost finite


@dataclass(frozen=True, slots=True)
class Provider:
    """The prices of one provider, in the table's currency. prices.toml describes each field.

    Units: ``storage`` for a GB (10^9 bytes) and month, requests for a million, ``egress`` and ``ingress`` for a GB,
    ``machine`` for a month. ``is_guessed`` means that the table lacks the store's provider: these are the prices of an
    own disk, and the store may charge for its requests.
    """

    key: str
    name: str
    storage: float
    put: float
    get: float
    list: float
    egress: float
    delete: float = 0.0
    ingress: float = 0.0
    free_egress: float = 0.0
    minimum_days: float = 0.0
    minimum_gb: float = 0.0
    machine: float = 0.0
    create_if_absent: str = "ask"
    endpoints: tuple[str, ...] = ()
    is_guessed: bool = False

    @property
    def may_vote(self) -> bool:
        """Whether the provider documents conditional writes, which protection requires."""
        return self.create_if_absent == "documented"


@dataclass(frozen=True, slots=True)
class Prices:
    """The price table. ``draas``, ``standby``: the machines for these roles, for a month."""

    dated: date
    currency: str
    note: str
    draas: float
    standby: float
    providers: Mapping[str, Provider]

    def provider_of(self, label: str, url: str, endpoint: str | None) -> Provider:
        """The provider of a store in threefold.toml: by its ``provider`` setting, or else by its address.

        A store with an unknown address is priced as the user's own disk. That is a guess, unless its label, SFTP or a
        private address shows it. Raises BadInput if the table lacks the entry.
        """
        wanted = label.strip().lower()
        is_server = not kind_of(url).is_bucket
        # A server that is rented from a cloud provider does not have the prices of its buckets.
        if wanted in self.providers and not (is_server and self.providers[wanted].put):
            return self.providers[wanted]
        if endpoint:
            known = (each for each in self.providers.values() if any(part in endpoint for part in each.endpoints))
            named = self.providers.get(_SHORT_NAMES.get(wanted, OWN))
            found = next(known, named or self.providers.get(OWN))
        else:
            found = self.providers.get(_SCHEMES.get(url.partition(":")[0], OWN))
        if found is None:
            raise BadInput(
                f"the price table has no entry for the store at {endpoint or url}",
                hint=f"add one, or set the store's provider to one of: {', '.join(self.providers)}",
            )
        is_own = wanted.startswith(f"{OWN}-") or is_server or is_private(endpoint or url)
        return replace(found, is_guessed=found.key == OWN and not is_own)


def guess_note(providers: Mapping[str, Provider]) -> str:
    """Return a sentence that names the stores whose prices are unknown, or "" if there are none."""
    guessed = ", ".join(store for store, each in providers.items() if each.is_guessed)
    return guessed and (
        f"The prices of {guessed} are unknown, so those of an own disk are assumed, with free requests and transfer. "
        "Set the store's provider to an entry of the price table."
    )


def money(value: float) -> str:
    """Format an amount of money, without decimals from 100 on: ``1,234``, ``12.30``, ``0.05``."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.2f}"


def parse_prices(text: str, where: str) -> Prices:
    """Parse a price table. ``where``: the file name for messages. Raises BadInput with the invalid line or key."""
    data = parse_toml(text, where, hint=_HINT)
    dated = data.get("dated")
    if type(dated) is not date:
        raise BadInput(
            f"{where}: dated is missing or not a date", hint="add the date of the prices: dated = 2026-11-30"
        )
    tables = data.get("provider")
    if not isinstance(tables, dict) or not tables:
        raise BadInput(f"{where}: no [provider.NAME] section", hint=_HINT)
    machines = data.get("machines", {})
    if not isinstance(machines, dict):
        raise BadInput(f"{where}: machines is not a table", hint=_HINT)
    providers = {key: _provider(where, key, table) for key, table in tables.items()}
    return Prices(
        dated,
        str(data.get("currency", "USD")),
        str(data.get("note", "")),
        _number(where, "machines.draas", machines.get("draas", 0)),
        _number(where, "machines.standby", machines.get("standby", 0)),
        providers,
    )


_HINT: Final = "`threefold cost --write-prices FILE` writes a valid table to start from"
_TEXTS: Final = {"name", "create_if_absent", "endpoints"}
_REQUIRED: Final = {"name", "storage", "put", "get", "list", "egress"}


def _provider(where: str, key: str, table: Any) -> Provider:
    if not isinstance(table, dict):
        raise BadInput(f"{where}: provider.{key} is not a table", hint=_HINT)
    known = {name for name in Provider.__slots__ if name not in {"key", "is_guessed"}}
    if unknown := sorted(table.keys() - known):
        raise BadInput(
            f"{where}: unknown key provider.{key}.{unknown[0]}", hint=f"valid keys: {', '.join(sorted(known))}"
        )
    if missing := sorted(_REQUIRED - table.keys()):
        raise BadInput(f"{where}: provider.{key}.{missing[0]} is missing", hint=_HINT)
    if table.get("create_if_absent", "ask") not in _ASK:
        raise BadInput(f"{where}: provider.{key}.create_if_absent is neither {' nor '.join(_ASK)}", hint=_HINT)
    numbers = {
        name: _number(where, f"provider.{key}.{name}", value) for name, value in table.items() if name not in _TEXTS
    }
    return Provider(
        key=key,
        name=str(table["name"]),
        create_if_absent=str(table.get("create_if_absent", "ask")),
        endpoints=_endpoints(table.get("endpoints", [])),
        is_guessed=False,
        **numbers,
    )


def _endpoints(value: Any) -> tuple[str, ...]:
    """The parts of host names, from a list or a single text."""
    return tuple(plain_blanks(str(each)).strip() for each in (value if isinstance(value, list) else [value]))


def _number(where: str, name: str, value: Any) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= _MAX_PRICE:
        raise BadInput(f"{where}: invalid price for {name}: {value!r}", hint="a price is a number from 0 to 1e15")
    return float(value)
