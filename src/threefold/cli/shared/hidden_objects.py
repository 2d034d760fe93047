"""Tells the user of a verb that reads the copies about an attack: its traces, and the objects that a bucket hides."""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import datetime

from threefold.cli.shared.attack_warning import showing_traces
from threefold.cli.shared.options import CONFIG, AsOfOptions, KeyOptions
from threefold.host.init.from_stores.successor import is_new
from threefold.kernel.crypto.wrapped_keys import WrongOpener
from threefold.kernel.errors import Damaged, NotFound, ThreefoldError, Unavailable
from threefold.recover.attack.unhide.signs import hiding_sentence, hiding_stores, name_hidden_objects
from threefold.settings.opened_stores import store_configs
from threefold.storage.stores.address import StoreConfig


async def watching_for_an_attack(
    work: Callable[[], Awaitable[None]],
    given: KeyOptions,
    *,
    may_refuse: bool = False,
    removals: list[datetime] | None = None,
) -> None:
    """Run a verb. Look at the stores first: without its last entries, a log seems complete.

    ``may_refuse`` is as for `showing_traces`. ``removals`` gets the times of the hostile ones before the verb runs.
    """
    configs: list[StoreConfig] = []
    with suppress(ThreefoldError):  # the verb reports it
        configs = store_configs(given.settings)
    if not configs or not isinstance(given, AsOfOptions):
        await _naming_hidden_objects(work, given, configs)
        return
    async with showing_traces(configs, given.as_of, given.output, may_refuse=may_refuse) as search:
        if removals is not None and search and search.traces:
            removals += search.traces.removals
        await _naming_hidden_objects(work, given, configs)


async def _naming_hidden_objects(
    work: Callable[[], Awaitable[None]], given: KeyOptions, configs: list[StoreConfig]
) -> None:
    """Run a verb, and name `threefold store unhide` if a bucket hides objects. With locks, look first.

    A folder of `init --from-stores` counts as locked, because the attacker can hide the settings with [locks] too.
    Without locks, an error about missing data is the reason to look.
    """
    configs = [each for each in configs if each.as_of is None]
    has_locks = bool(configs) and (bool(given.settings.locked_stores) or is_new(given.settings))
    hiding = await hiding_stores(configs) if has_locks else []
    if hiding:
        given.output.warn(
            f"{hiding_sentence(hiding)}, so snapshots and the last saves can be missing here; "
            f"restore them first with `{_command(given)}`"
        )
    try:
        await work()
    except (NotFound, Damaged, Unavailable, WrongOpener) as error:
        if hiding := hiding if has_locks else await hiding_stores(configs):
            name_hidden_objects(error, hiding, _command(given))
        raise


def _command(given: KeyOptions) -> str:
    return "threefold store unhide" + ("" if given.config == CONFIG else f" --config {shlex.quote(str(given.config))}")
