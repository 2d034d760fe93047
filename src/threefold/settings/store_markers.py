"""Decides when a store gets its marker, if its kind needs one. Without the marker, it is unknown and takes no writes.

A folder without the marker can be the mount point of a disk that has confirmed commits. So no resident process writes
the marker. Only three commands do: `init` for a new system, `store replace` for a store that has never voted, and
`store repair --declare-empty`. The marked store has no ``format`` object, so it is filled before it votes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from threefold.kernel.errors import BadInput, Refused, ThreefoldError, Unavailable
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.words import together
from threefold.settings.opened_stores import config_of, open_stores
from threefold.settings.sections.sections import Settings
from threefold.storage.quorum.membership import Membership
from threefold.storage.quorum.object_keys import FORMAT
from threefold.storage.quorum.requests import Answer
from threefold.storage.quorum.store_status import NEW_LOG_PAGE, classify_stores
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.open_store import driver_of
from threefold.storage.stores.store import ABSENT, ObjectStore, Unknown, Unmarked


async def mark_new_system(settings: Settings, stores: Mapping[str, ObjectStore]) -> dict[str, ThreefoldError]:
    """Mark those of the ``stores`` that need it, if the system is new. Returns the error of each that stays unknown."""
    names = [store.name for store in settings.store if store.kind.needs_marker and store.name in stores]
    if not names:
        return {}
    answers = await answers_before_deadline(stores, lambda store: store.read(FORMAT), None, wait_for_all=True)
    doubt = _why_not_new(settings, answers)
    failures: dict[str, ThreefoldError] = {}
    for name in names:
        answer = answers[name]
        if not doubt:
            try:
                await _mark(settings, name)
            except ThreefoldError as error:
                failures[name] = error
        elif isinstance(answer, Unmarked):
            failures[name] = Refused(f"{name} was left untouched, because {doubt}")
        elif isinstance(answer, Unknown):
            failures[name] = Unavailable(answer.reason, hint=answer.hint)
    return failures


def _why_not_new(settings: Settings, answers: Mapping[str, Answer]) -> str:
    """Say why the reads of ``format`` do not show a new system; "" if they do."""
    if holders := [name for name, answer in answers.items() if isinstance(answer, bytes)]:
        return f"there is a system on {together(holders)}"
    empty = [name for name, answer in answers.items() if answer is ABSENT or isinstance(answer, Unmarked)]
    silent = [store.name for store in settings.store if store.name not in empty and not store.is_served_here]
    return f"{together(silent)} do not answer, and could hold a system" if len(silent) >= QUORUM else ""


async def mark_new_member(
    settings: Settings, store: ObjectStore, membership_in_log: Callable[[], Awaitable[Membership]]
) -> bool:
    """Mark a store that replaces another, unless the log names it already. Returns whether it was marked now."""
    name = store.name
    needs_marker = any(each.kind.needs_marker and each.name == name for each in settings.store)
    if not needs_marker or not isinstance(await store.read(FORMAT), Unmarked):
        return False
    membership = await membership_in_log()
    if name in {*membership.stores, membership.joining, membership.leaving}:
        return False
    return await _mark(settings, name)


async def declare_empty(settings: Settings, name: str) -> bool:
    """Mark a store at a person's request. Returns False if it has its marker. Raises BadInput, Refused, Unavailable."""
    configured = {store.name: store for store in settings.store}
    if name not in configured:
        raise BadInput(f"store not found: {name}", hint=f"the stores are {', '.join(configured)}")
    if not configured[name].kind.needs_marker:
        raise BadInput(
            f"--declare-empty is for SFTP stores, and {name} is none",
            hint="create its bucket again, and it is filled: docs/howto/replace-a-store.md",
        )
    async with open_stores(settings) as (stores, _, _):
        answers = await answers_before_deadline(stores, lambda store: store.read(FORMAT), None, wait_for_all=True)
    answer = answers[name]
    if not isinstance(answer, Unknown):
        return False
    if not isinstance(answer, Unmarked):
        raise Unavailable(answer.reason, hint=answer.hint)
    _require_sources(settings, name, answers)
    return await _mark(settings, name)


def _require_sources(settings: Settings, name: str, answers: Mapping[str, Answer]) -> None:
    """Raise Refused unless the reads of ``format`` show two stores that can fill ``name``, or a new system."""
    statuses = classify_stores(answers)
    members = list(statuses.members)
    if len(members) == 1:
        raise Refused(
            f"only {members[0]} answers with the log, so {name} cannot be filled, and its disk may have the only copy "
            "of the last saves",
            hint=f"mount that disk, or bring back the third store first; if both are lost, see {NEW_LOG_PAGE}",
        )
    if members:
        return
    for store in settings.store:
        is_silent = store.name in statuses.silent and not isinstance(answers[store.name], Unmarked)
        if is_silent and not store.is_served_here:  # the own servers of a new system do not run yet
            raise Refused(
                f"no store answers with the log, so {name} cannot be filled ({statuses.silent[store.name]})",
                hint=f"bring back {store.name} first; a new system also needs all three stores",
            )


async def _mark(settings: Settings, name: str) -> bool:
    (store,) = (each for each in settings.store if each.name == name)
    return await driver_of(store.kind).declare_empty(config_of(settings, store))
