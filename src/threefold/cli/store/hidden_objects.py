"""Tells the user of a verb that reads the copies when a store hides objects, and names `threefold store unhide`."""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable
from contextlib import suppress

from threefold.assembly.bootstrap.components import store_configs
from threefold.cli.shared.options import CONFIG, KeyOptions
from threefold.kernel.crypto.wrapped_keys import WrongOpener
from threefold.kernel.errors import Damaged, NotFound, ThreefoldError, Unavailable
from threefold.operations.upkeep.hidden.signs import hiding_sentence, hiding_stores, name_hidden_objects
from threefold.setup.from_stores.successor import is_new


async def watching_for_hidden_objects(work: Callable[[KeyOptions], Awaitable[None]], given: KeyOptions) -> None:
    """Run a verb. With locks, look first: if only the last entries are hidden, the log seems complete without them.

    A folder of `init --from-stores` counts as locked, because the attacker can hide the settings with [locks] too.
    Without locks, an error about missing data is the reason to look.
    """
    has_locks = False
    with suppress(ThreefoldError):  # the verb reports it
        has_locks = bool(given.settings.locked_stores) or is_new(given.settings)
    hiding = await _hiding(given) if has_locks else []
    if hiding:
        given.output.warn(
            f"{hiding_sentence(hiding)}, so snapshots and the last commits can be missing here; "
            f"restore them first with `{_command(given)}`"
        )
    try:
        await work(given)
    except (NotFound, Damaged, Unavailable, WrongOpener) as error:
        if hiding := hiding if has_locks else await _hiding(given):
            name_hidden_objects(error, hiding, _command(given))
        raise


async def _hiding(given: KeyOptions) -> list[str]:
    try:
        return await hiding_stores(store_configs(given.settings))
    except ThreefoldError:
        return []


def _command(given: KeyOptions) -> str:
    return "threefold store unhide" + ("" if given.config == CONFIG else f" --config {shlex.quote(str(given.config))}")
