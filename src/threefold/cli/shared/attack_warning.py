"""Shows the traces of an attack to the user of a verb that reads the copies, and leads to the option --as-of."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from datetime import datetime, timedelta
from typing import Final

from threefold.cli.shared.output import Output
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Damaged, NotFound, Refused, ThreefoldError
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.words import duration, plural, together
from threefold.kernel.parsing.time_text import iso_milliseconds, read_moment
from threefold.recover.attack.attack_evidence import TraceSearch, search_for_traces
from threefold.recover.attack.attack_traces import Sign, Trace, Traces
from threefold.storage.stores.address import StoreConfig
from threefold.storage.stores.keeping import ATTACK_PAGE

_NOW: Final = "now"
_STEP_BACK: Final = timedelta(seconds=10)
_MAX_LINES: Final = 12
_WORDS: Final = {
    Sign.REMOVED: "removals began: {objects} on {stores}",
    Sign.REPLACED: "overwriting began, or removals that were refilled: {objects} on {stores}",
    Sign.REFUSED: "{stores} refused {changes}",
    Sign.KEY_ADDED: "a master key or a passphrase was added",
    Sign.SETTINGS_CHANGED: "Threefold's settings were changed",
    Sign.SUCCESSION_ADDED: "another server was made production",
    Sign.STORE_REPLACED: "a store was replaced",
    Sign.ERASURE_ADDED: "a person's data was erased in the CRM",
}


def as_of_time(text: str) -> datetime | None:
    """Parse the value of --as-of. Returns None for the present. Raises BadInput."""
    if text.strip().lower() == _NOW:
        return None
    moment = read_moment(text)
    if moment > SystemClock().now():
        raise BadInput(
            f"--as-of {text} is in the future", hint="give a time before the attack; without --as-of, one is proposed"
        )
    return moment


@asynccontextmanager
async def showing_traces(
    configs: Sequence[StoreConfig], as_of: str | None, output: Output, *, may_refuse: bool
) -> AsyncIterator[TraceSearch | None]:
    """Show the traces in these stores before the block runs, and name them in its error. ``as_of`` is the option.

    It yields the search, or None for ``--as-of now``.
    With ``may_refuse``, this raises Refused if a rented server and a second store have lost needed objects: what is
    left can look complete. For buckets alone it only warns, because `store unhide` can repair those.
    """
    if as_of is not None and as_of_time(as_of) is None:
        yield None
        return
    search = await search_for_traces(configs)
    traces = search.traces
    chosen = next((each.as_of for each in configs), None)
    _warn_of_gaps(search, configs, output)
    if traces and not (chosen and chosen <= traces.proposed):
        _show(traces, output, is_chosen=chosen is not None)
    if chosen:
        if later := sum(each.sign is Sign.ERASURE_ADDED and each.at >= chosen for each in search.additions):
            output.warn(f"the CRM's ledger has {plural(later, 'erasure')} after that time; confirm each in the CRM")
        with _naming_earlier_time(chosen):
            yield search
        return
    if traces is None:
        yield search
        return

    servers = {each.name for each in configs if each.kind.has_keeper}
    is_destroyed = len(traces.damaged) >= min(QUORUM, len(configs)) and bool(traces.damaged & servers)
    hint = f"repeat the command with --as-of {iso_milliseconds(traces.proposed)} ({ATTACK_PAGE})"
    if is_destroyed and may_refuse:
        raise Refused(
            f"objects on {together(sorted(traces.damaged))} were deleted or overwritten, probably by an attacker",
            hint=f"{hint}; to read only what is left, add --as-of {_NOW}",
        )
    try:
        yield search
    except ThreefoldError as error:
        error.hint = f"{error.hint}; or {hint}" if error.hint and not is_destroyed else hint
        raise


def _warn_of_gaps(search: TraceSearch, configs: Sequence[StoreConfig], output: Output) -> None:
    """Name the stores that could not be searched, and those that may not show the chosen time as it was."""
    if search.failed:
        output.warn(f"{together(search.failed)} could not be searched for the traces of an attack")
    for name, ahead in search.wrong_clocks.items() if search.traces else ():
        side = "ahead" if ahead > timedelta() else "behind"
        output.warn(f"the clock of {name} is {duration(abs(ahead).total_seconds())} {side}; its times were corrected")
    for store in configs:
        since = search.complete_since.get(store.name)
        if store.as_of and since and store.as_of < since and not store.kind.has_keeper:  # a server knows, and refuses
            output.warn(f"{store.name} lacks objects of that time, unless its lifecycle rule was disabled early enough")


@contextmanager
def _naming_earlier_time(chosen: datetime) -> Iterator[None]:
    """Add to an error about missing data that a store with a late clock can show objects without their predecessors."""
    try:
        yield
    except (Damaged, NotFound) as error:
        earlier = iso_milliseconds(chosen - _STEP_BACK)
        hint = f"if the stores' clocks differ, try --as-of {earlier}, or a still earlier time"
        error.hint = "; ".join(filter(None, (error.hint, hint)))
        raise


def _show(traces: Traces, output: Output, *, is_chosen: bool) -> None:
    """Print the traces as a warning, and with --json also as data."""
    if output.as_json:
        found = [
            {"at": each.at, "kind": each.sign, "stores": each.stores, "amount": each.amount} for each in traces.found
        ]
        output.line("traces", {"traces": found, "proposed": iso_milliseconds(traces.proposed)})
    output.warn("\n".join(_lines(traces, is_chosen=is_chosen)))


def _lines(traces: Traces, *, is_chosen: bool) -> Iterator[str]:
    if is_chosen:
        yield "the stores were attacked before the chosen time, by their own clocks:"
    else:
        yield "the stores have traces of an attack, by their own clocks:"

    earlier = [each for each in traces.found if each.at < traces.proposed][-_MAX_LINES // 2 :]
    later = [each for each in traces.found if each.at >= traces.proposed]
    firsts = {each.sign: each for each in reversed(later)}.values()  # an attacker may add thousands of one kind
    for trace in sorted({*earlier, *later[: _MAX_LINES // 2], *firsts}, key=lambda each: (each.at, each.sign)):
        yield f"  {iso_milliseconds(trace.at)}  {_words(trace)}"

    yield f"To read the stores as they were before, add:  --as-of {iso_milliseconds(traces.proposed)}"
    if earlier:
        yield "If a line before that time was not your own work, take that line's time."


def _words(trace: Trace) -> str:
    return _WORDS[trace.sign].format(
        objects=plural(trace.amount, "object"),
        changes=plural(trace.amount, "attempt") + " to overwrite",
        stores=", ".join(trace.stores),
    )
