"""Sets up the system that follows an attack, with stores and a folder to which the attacker has no key.

A new store is at ``URL/after-DATE``, by default on the old one's server. The old objects are at ``URL/NAME``, so the
two share none, and a policy or a login that is limited to ``URL`` covers both.

The new folder has the old folder's settings, and none of its secrets. Settings that need a secret are switched off, as
in a folder of `init --from-stores`, so `threefold up` asks for it.
"""

from __future__ import annotations

import asyncio
import os
import re
import secrets
import shlex
import shutil
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import date
from functools import reduce
from operator import getitem
from pathlib import Path
from typing import Any, Final

from threefold.health.alerts.channel_kinds import URL_KEYS
from threefold.host.init.after_attack_steps import replace_key_command
from threefold.host.init.create import STORES, building, write_secret
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.for_database.new_folder import HEAD, KEYS, create_stores, store_tables
from threefold.host.init.for_database.store_choice import (
    DiskStoreChoice,
    RemoteStoreChoice,
    placed,
    store_of,
    stores_of,
)
from threefold.host.init.from_stores import successor
from threefold.host.init.from_stores.settings_review import review
from threefold.host.init.from_stores.waiting_settings import is_asked_for
from threefold.host.init.key_reach import identity_of_key, is_accepted, public_key_of
from threefold.host.init.settings_change import change_settings
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.output.words import together
from threefold.kernel.parsing import text_file
from threefold.protect.files.late_restore.record import read_state
from threefold.protect.files.restoring.hold import hold_file_of, read_hold
from threefold.settings.deployment_reader import ownership_of
from threefold.settings.no_credentials import UNKNOWN_BUCKET, lacks_credentials, store_argument, variables_of
from threefold.settings.opened_stores import config_of
from threefold.settings.sections.sections import Settings, load
from threefold.settings.sections.store_section import SECRET_FILES, Store
from threefold.settings.sections.toml_tables import OFF, KeyPath, leaves_of, off_paths, to_text, with_store
from threefold.settings.stored_settings import WITHHELD, secrets_of, storable_tables
from threefold.storage.stores.address import StoreConfig, location_of, shares_objects
from threefold.storage.stores.store import Unknown

_NAME_IN_QUERY: Final = re.compile(r"(?<=[?&])name=([^&]*)&?")
_IF_NEW: Final = "If {folder} has keys that were made after the attack, add --keys-are-new"

# The new stores have no past, and their journal counts the switches from 1 again.
_OF_THE_OLD_STORES: Final = ("as_of", "after_switch")
_OFF_LINES: Final = f"# A line that begins with {OFF}is not in use. `threefold up` asks for the secret that it needs.\n"


def successor_stores(
    old: Settings, given: Sequence[str], renewed: Collection[str], home: Path, today: date, dialogue: Dialogue
) -> list[RemoteStoreChoice | DiskStoreChoice]:
    """Return the three new stores. ``renewed`` names the old ones whose keys are new already. Raises BadInput."""
    named = {match[1]: text for text in given if (match := _NAME_IN_QUERY.search(text))}
    if given and not named:
        if len(given) == len(STORES):
            return stores_of(given, home, dialogue)
        raise BadInput("--store does not say which store it replaces", hint="add ?name=S2 to it, or give three stores")
    members = members_of(old)
    if len(named) < len(given) or not named.keys() <= {store.name for store in members}:
        raise BadInput(f"each --store needs another of the names {together([store.name for store in members])}")

    chosen: list[RemoteStoreChoice | DiskStoreChoice] = []
    for name, store in zip(STORES, members, strict=True):
        if store.name in named:
            text = _NAME_IN_QUERY.sub("", named[store.name]).rstrip("?&")
            choice = store_of(name, text, chosen, home, dialogue)
            if isinstance(choice, RemoteStoreChoice):  # it may have joined the attacked system after the chosen time
                url = moved_url(choice.store.url, today)
                choice = replace(choice, store=choice.store.model_copy(update={"url": url}))
            chosen.append(placed(choice, dialogue))
        elif store.is_served_here or store.url.startswith(UNKNOWN_BUCKET):
            hint = f"name one: --store 'URL?name={store.name}'"
            raise BadInput(f"cannot propose a new place for {store.name}, which has no known server", hint=hint)
        else:
            moved = store.model_copy(update={"name": name, "url": moved_url(store.url, today)})
            chosen.append(_with_login(old, moved, home, dialogue, keeps_key=store.name in renewed))
    return chosen


def moved_url(url: str, today: date) -> str:
    """Return the url of a new store on the same server."""
    return f"{url.rstrip('/')}/after-{today}"


def members_of(old: Settings) -> list[Store]:
    """Return the three old stores that S1, S2 and S3 follow. One that is being replaced is left out."""
    replaced = {store.replaces for store in old.store}
    return [store for store in old.store if store.name not in replaced]


def _with_login(old: Settings, store: Store, home: Path, dialogue: Dialogue, *, keeps_key: bool) -> RemoteStoreChoice:
    """Give a store of the old settings files of its own: its certificates, and its key or one that is asked for."""
    if keeps_key:
        login, files = _copied_login(old, store, store.name)
    else:
        dialogue.say(f"{store.name} will be {store.address}, with a new key.")
        try:
            asked = store_of(store.name, _NAME_IN_QUERY.sub("", store_argument(store)), [], home, dialogue)
        except BadInput as error:
            error.hint = ". ".join(filter(None, (error.hint, _IF_NEW.format(folder=old.folder))))
            raise
        assert isinstance(asked, RemoteStoreChoice)  # noqa: S101 - its address is a URL
        login, files = asked.store.references, asked.secrets
    table = store.model_dump(exclude={*SECRET_FILES, "replaces"}) | login
    if store.ca_file:
        files[f"{store.name}.pem"] = text_file.read_text(old.path(store.ca_file))
        table["ca_file"] = local_files.secret_file(f"{store.name}.pem")
    return RemoteStoreChoice(Store.model_validate(table), files)


def _copied_login(settings: Settings, store: Store, name: str) -> tuple[dict[str, str], dict[str, str]]:
    """Return the references and the files in secrets/ that give the store ``name`` the credentials of ``store``."""
    references = {}
    files = {}
    for key, reference in store.references.items():
        file = f"{name}.{SECRET_FILES[key]}"
        references[key] = local_files.secret_reference(file)
        files[file] = settings.secret(reference)
    return references, files


def stores_with_key(settings: Settings) -> list[Store]:
    """Return the stores elsewhere for which the folder has an access key."""
    return [store for store, _ in _remote(settings) if store.secret and not lacks_credentials(settings, store)]


def refuse_reuse(old: Settings, new: Settings, renewed: Collection[str]) -> None:
    """Raise Refused if a new store has the objects or the stolen key of an old one."""
    for store, config in _remote(new):
        for earlier, earlier_config in _remote(old):
            if shares_objects(config, earlier_config):
                hint = f"give it another folder or prefix, such as {earlier.url.rstrip('/')}/new"
                raise Refused(f"{store.name} would share its objects with the old store {earlier.name}", hint=hint)
            key = identity_of_key(config)
            if earlier.name not in renewed and key and key == identity_of_key(earlier_config):
                variables = " and ".join(variables_of(store.name))
                raise Refused(
                    f"the key of {store.name} is one that {old.folder} has, so the attacker may have it too",
                    hint=f"give a new one when asked, or in {variables}. {_IF_NEW.format(folder=old.folder)}",
                )


async def require_revoked(old: Settings, new: Settings, renewed: Collection[str]) -> list[str]:
    """Raise Refused if a stolen key still works. Returns a warning for each store where that is unknown."""
    tried = [store for store in stores_with_key(old) if store.name not in renewed]
    answers = await asyncio.gather(*(is_accepted(config_of(old, store)) for store in tried))
    if open_stores := [store for store, answer in zip(tried, answers, strict=True) if answer is True]:
        steps = [_revocation(old, store, new) for store in open_stores]
        raise Refused(
            f"the old key still opens {together([store.name for store in open_stores])}; no folder was made",
            hint="\n".join(["revoke it, and repeat this command:", *steps, _IF_NEW.format(folder=old.folder)]),
        )
    reasons = {store.name: "no key of it is in the old folder" for store, _ in _remote(old)}
    for store, answer in zip(tried, answers, strict=True):
        reasons[store.name] = answer.reason if isinstance(answer, Unknown) else ""
    return [
        f"Make sure that the stolen key of {name} is revoked. That could not be tested: {reason}."
        for name, reason in reasons.items()
        if reason and name not in renewed
    ]


def _revocation(old: Settings, store: Store, new: Settings) -> str:
    """Say how the old key of a store is revoked."""
    if not store.kind.has_keeper:
        return f"  {store.name}: delete the access key of {store.address} at the provider"
    if store.password:
        return f"  {store.name}: change the user's password on {store.host}"
    successor = _at_same_server(config_of(old, store), new)
    public_key = public_key_of(config_of(new, successor)) if successor else ""
    command = replace_key_command(store, public_key) if public_key else replace_key_command(store)
    return f"  {store.name}: on {store.host}, replace it in authorized_keys, or run:\n    {command}"


def hand_keys_back(old: Settings, new: Settings) -> list[str]:
    """Give the old folder the new keys of its servers, so that it can still read them. Returns those stores' names."""
    config = old.folder / local_files.SETTINGS
    text = text_file.read_text(config)
    secrets: dict[str, str] = {}
    names = []
    for store, store_config in _remote(old):
        if successor := _at_same_server(store_config, new):
            login, files = _copied_login(new, successor, store.name)
            table = store.model_dump(mode="json", exclude_defaults=True, exclude=set(SECRET_FILES))
            text = with_store(text, store.name, table | login)
            secrets |= {local_files.secret_file(file): content for file, content in files.items()}
            names.append(store.name)
    change_settings(config, text, secrets)
    return names


def _at_same_server(old: StoreConfig, new: Settings) -> Store | None:
    """Find the new store in the same bucket, or with the same user of the same server."""
    server = replace(location_of(old), prefix="")
    return next((store for store, config in _remote(new) if replace(location_of(config), prefix="") == server), None)


def _remote(settings: Settings) -> list[tuple[Store, StoreConfig]]:
    """Return the stores that are not folders of this machine, each with its configuration."""
    return [(store, config_of(settings, store)) for store in settings.store if not store.is_served_here]


def require_recovered(old: Settings, *, names_server: bool) -> None:
    """Raise Refused unless the database and its files are back. ``names_server``: a person has given its address."""
    if not (names_server or successor.is_recovered(old) or successor.may_lack_password(old)):
        config = shlex.quote(str(old.folder / local_files.SETTINGS))
        raise Refused(
            f"no server was recovered and started with {old.folder}, so its dsn may name the attacked one",
            hint=f"first run: threefold recover --config {config} --into DIR --start --production\n"
            "If the recovered server runs already, add --database 'host=HOST port=PORT'",
        )
    for each in (each for each in old.files if not each.is_bucket):
        file = hold_file_of(old, each.name)
        hold = read_hold(file)
        if read_state(old.path(Path(each.path))) is not None:  # the new stores would lack the files that are to come
            raise Refused(f"the files of {each.name} are still being restored", hint="let `threefold recover` finish")
        if hold is not None and not (hold.aside or hold.follows):
            raise hold.refusal(file)


@contextmanager
def creating_successor(
    folder: Path,
    old: Settings,
    dsn: str,
    stores: Sequence[RemoteStoreChoice | DiskStoreChoice],
    ports: Sequence[int],
    passphrase: str,
) -> Iterator[Settings]:
    """Create the folder and its stores' folders, or none of them. The block gets its settings. Raises BadInput."""
    text = text_file.read_text(old.folder / local_files.SETTINGS)
    tables = storable_tables(text, old, secrets_of(old)) | {"keys": KEYS, "store": store_tables(stores, ports)}
    system = {key: value for key, value in tables["system"].items() if key not in _OF_THE_OLD_STORES}
    if ownership_of(old).is_declared:  # the data folder stays where it is, so `up` protects an existing database
        del system["data_dir"]
    tables["system"] = system
    system.pop("password", None)
    system["dsn"] = dsn
    for files in tables.get("files", ()):
        if Path(files["path"]).is_absolute():  # a path such as OLD/../uploads must outlast the old folder
            files["path"] = os.path.normpath(files["path"])
    off = off_paths(text).union(_with_secrets(tables, folder))
    system["password"] = local_files.reference(local_files.REPLICATION_PASSWORD)

    with ExitStack() as disks, building(folder, passphrase) as draft:
        write_secret(draft / local_files.REPLICATION_PASSWORD, secrets.token_urlsafe(24))
        create_stores(draft, stores, disks, folder)
        kept = [old.folder / local_files.SUPERUSER, old.folder / local_files.LATER_ERASURES]
        holds = [hold_file_of(old, each.name) for each in old.files]
        for file in filter(Path.exists, [*kept, *holds]):
            shutil.copy(file, draft)
        (draft / local_files.FROM_STORES).write_text(successor.AFTER_ATTACK_TEXT)
        head = HEAD + _OFF_LINES if off else HEAD
        (draft / local_files.SETTINGS).write_text(f"{head}\n{to_text(tables, off)}", encoding="utf-8")
        yield load(draft / local_files.SETTINGS)


def _with_secrets(tables: Any, folder: Path) -> Iterator[KeyPath]:
    """Yield the keys that have or refer to a secret, and those that are valid only with them."""
    for held in review(tables, folder, {}):
        leaves = [leaf for path in held.paths for leaf in leaves_of(path, reduce(getitem, path, tables))]
        if any(is_asked_for(path, value) or path[-1] in URL_KEYS or value == WITHHELD for path, value in leaves):
            yield from held.paths
