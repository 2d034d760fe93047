"""Helps a user who writes settings by hand after a loss: the error names the systems that the stores hold."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

from pydantic import ValidationError

from threefold.kernel.errors import BadInput, NotFound, ThreefoldError, Unavailable
from threefold.recover.before.find_systems import has_system, listed, search_store, systems_elsewhere
from threefold.settings.no_credentials import lacks_credentials, store_argument
from threefold.settings.opened_stores import store_configs
from threefold.settings.sections import IF_LOST
from threefold.settings.sections.sections import Settings, SystemSection, read_tables
from threefold.settings.sections.store_section import Store
from threefold.storage.stores.address import StoreConfig

_TIMEOUT_S = 10.0
_ASK_TIMEOUT_S = 2.0  # whether the name is right; the usual error must not wait long for a store that hangs


def with_stored_systems(config: Path, error: BadInput) -> BadInput:
    """Improve the error of a file that has stores, but lacks other parts. Any other error is returned as it is."""
    try:
        tables = read_tables(config)
        stores = tuple(Store(**each) for each in tables.get("store", ()))
        is_complete = {"name", "dsn"} <= set(tables.get("system", ())) and "keys" in tables and len(stores) > 2
    except (BadInput, ValidationError, TypeError):
        return error
    if is_complete or not stores:
        return error
    folder, system = config.resolve().parent, SystemSection.model_construct(name="any")
    settings = Settings.model_construct(folder=folder, store=stores, system=system)
    with suppress(ThreefoldError, TimeoutError), ThreadPoolExecutor(1) as thread:  # this one may run an event loop
        if names := thread.submit(asyncio.run, _systems(_prefixes(settings))).result():
            return BadInput(f"{error.message}; {_has(names)}", hint=_way_back(settings, names))
    return BadInput(error.message, hint="; ".join(filter(None, (error.hint, IF_LOST))))


@asynccontextmanager
async def naming_other_systems(settings: Settings) -> AsyncIterator[None]:
    """Name the stores' systems in an error of the block, if no store has the system of these settings."""
    try:
        yield
    except (NotFound, Unavailable) as error:
        with suppress(ThreefoldError, TimeoutError):
            if better := await _wrong_name(settings):
                error.message, error.hint = better.message, better.hint  # its kind and its exit code stay
        raise


async def _wrong_name(settings: Settings) -> BadInput | None:
    """Say which systems the stores have, if none has that of these settings. Raises ThreefoldError, TimeoutError."""
    configs, name = _prefixes(settings), settings.system.name
    asks = [asyncio.wait_for(has_system(each, name), _ASK_TIMEOUT_S) for each in configs]
    answers = await asyncio.gather(*asks, return_exceptions=True)
    answering = [config for config, answer in zip(configs, answers, strict=True) if answer is False]
    if True in answers or not answering:
        return None
    if names := await _systems(answering):
        return BadInput(
            f"no system named {name} was found; {_has(names)}",
            hint=f"if {name} is new, start `threefold up` or `protect`; otherwise correct [system] name, or "
            + _way_back(settings, names),
        )
    async with asyncio.timeout(_TIMEOUT_S):
        elsewhere = [each for each in await systems_elsewhere(answering) if each.startswith(f"{name} ")]
    if elsewhere:
        message = f"no system named {name} is under the stores' prefixes, but the buckets have {listed(elsewhere)}"
        return BadInput(message, hint="correct `url` of each [[store]]")
    return None


def _prefixes(settings: Settings) -> list[StoreConfig]:
    """The stores that have credentials, with urls that end before the system's name."""
    pairs = zip(settings.store, store_configs(settings), strict=True)
    return [replace(config, url=store.url) for store, config in pairs if not lacks_credentials(settings, store)]


async def _systems(configs: Sequence[StoreConfig]) -> set[str]:
    searches = (asyncio.wait_for(search_store(each), _TIMEOUT_S) for each in configs)
    found = await asyncio.gather(*searches, return_exceptions=True)
    return {name for each in found if not isinstance(each, BaseException) for name in each.names}


def _has(names: set[str]) -> str:
    return f"the stores have {'the system' if len(names) == 1 else 'the systems'} {listed(names)}"


def _way_back(settings: Settings, names: set[str]) -> str:
    """The command for these stores. It takes the credentials by the same references."""
    words = ["threefold", "init", "dr", "--from-stores", "--name", min(names)]
    for store in settings.store:
        argument = store_argument(store, ca_file=str(settings.path(store.ca_file)) if store.ca_file else "")
        for key, reference in store.references.items():
            kind, _, rest = reference.partition(":")
            argument += f"&{key}={kind}:{settings.path(Path(rest)) if kind == 'file' else rest}"
        words += ["--store", argument]
    return f"get the settings from the stores: {shlex.join(words)}"
