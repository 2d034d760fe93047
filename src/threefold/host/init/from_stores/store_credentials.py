"""Gives a store its credentials later, in a folder that `init --from-stores` has made without them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from threefold.host.init.from_stores.given import GivenStore
from threefold.host.init.from_stores.members import Member, is_at
from threefold.host.init.from_stores.rebuilt_folder import store_table
from threefold.host.init.from_stores.stored_system import unreadable, why_unused
from threefold.host.init.from_stores.successor import is_new, replace_settings
from threefold.host.init.settings_change import store_secret
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.recover.before.find_systems import has_system
from threefold.settings.no_credentials import UNKNOWN_BUCKET, lacks_credentials
from threefold.settings.sections.sections import Settings, load
from threefold.settings.sections.store_section import Store
from threefold.settings.sections.toml_tables import Tables, with_store
from threefold.storage.stores.store import Unknown, Unmarked


def waits_for_credentials(folder: Path) -> Settings | None:
    """The folder's settings, if `up` has not used it yet, or if it has a store without credentials. Raises BadInput."""
    if not (folder / local_files.SETTINGS).is_file():
        return None
    settings = load(folder / local_files.SETTINGS)
    return settings if _open_to_change(settings) else None


def _open_to_change(settings: Settings) -> list[Store]:
    """Until the first `up`, a mistyped key can be given again too."""
    buckets = [store for store in settings.store if store.folder is None]
    return [store for store in buckets if is_new(settings) or lacks_credentials(settings, store)]


async def add_credentials(settings: Settings, stores: Sequence[GivenStore], warn: Callable[[str], None]) -> list[str]:
    """Test the given stores, write them into the folder, and return their names. Raises BadInput, Unavailable."""
    waiting = _open_to_change(settings)
    working = [_table(store) for store in settings.store if store not in waiting]
    added: list[str] = []
    failures: list[ThreefoldError] = []
    for given in stores:
        if any(is_at(given, table) for table in working):
            continue  # the whole command of the sheet was typed again
        store = _meant(given, waiting)
        if store.ca_file and not given.store.ca_file:
            given = given.changed(ca_file=settings.path(store.ca_file))  # noqa: PLW2901
        try:
            may_be_empty = given.is_named and lacks_credentials(settings, store)
            if not await _test(given, settings.system.name, may_be_empty=may_be_empty):
                warn(
                    f"{given.address} does not have {settings.system.name}. Check its prefix, unless it has lost its "
                    "objects"
                )
        except ThreefoldError as error:
            failures.append(error)
            continue
        _write(settings, Member(_table(store), given, answers=True))
        waiting.remove(store)
        added.append(store.name)
    if failures and not added:
        raise failures[0]
    for failure in failures:
        warn(failure.message)
    if not added:
        raise BadInput(
            f"{settings.folder} has these stores already", hint=f"give the address of {waiting[0].name} instead"
        )
    return added


def _table(store: Store) -> Tables:
    return store.model_dump(mode="json", exclude_defaults=True)


def _meant(given: GivenStore, waiting: Sequence[Store]) -> Store:
    candidates = [
        *(store for store in waiting if given.is_named and store.name == given.name),
        *(store for store in waiting if is_at(given, _table(store))),
        *(store for store in waiting if store.url.startswith(UNKNOWN_BUCKET) and not given.is_named),
    ]
    if not candidates or given.store.folder is not None:
        names = " or ".join(store.name for store in waiting) or "none"
        raise BadInput(
            f"{given.address} is not the URL of a store without credentials ({names})",
            hint="if its address has changed, add its name to the URL, such as &name=S3",
        )
    return candidates[0]


async def _test(given: GivenStore, system: str, *, may_be_empty: bool) -> bool:
    """Return whether the store has the system. Raises BadInput, Unavailable."""
    if given.lacks_key:
        raise BadInput(why_unused(given), hint="set these variables, or run the command on a terminal, which asks")
    answer = await has_system(given.config(), system)
    if isinstance(answer, Unmarked) and may_be_empty:
        return False  # the login has worked
    if isinstance(answer, Unknown):
        raise Unavailable(unreadable(given, answer), hint=answer.hint or "nothing was changed")
    if not answer and not may_be_empty:
        raise BadInput(f"{given.address} does not have {system}", hint="check its prefix; nothing was changed")
    return answer


def _write(settings: Settings, member: Member) -> None:
    """Write the address first: until its key follows, the store gets no request."""
    files: dict[str, str] = {}
    config, table = settings.folder / local_files.SETTINGS, store_table(member, {}, files)
    replace_settings(config, with_store(config.read_text(encoding="utf-8"), member.name, table))
    for path in sorted(files, key=lambda each: each.endswith(".secret")):
        store_secret(config, path, files[path])
