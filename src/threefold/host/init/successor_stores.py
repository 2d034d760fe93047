"""Chooses the stores of the system that follows an attack, and checks that the attacker has none of their keys.

By default a new store is on the old one's server, at ``URL/after-DATE``. The old objects are at ``URL/NAME``, so the
two share none, and a policy or a login that is limited to ``URL`` covers both.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection, Sequence
from dataclasses import replace
from datetime import date
from pathlib import Path
from typing import Final

from threefold.host.init.after_attack import replace_key_command
from threefold.host.init.create import STORES
from threefold.host.init.for_database.dialogue import Dialogue
from threefold.host.init.for_database.stores import Bucket, Disk, placed, store_of, stores_of
from threefold.host.init.key_reach import is_accepted, public_key_of
from threefold.host.init.settings_change import change_settings
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.output.words import together
from threefold.kernel.parsing import text_file
from threefold.settings.components import config_of
from threefold.settings.no_credentials import UNKNOWN_BUCKET, lacks_credentials, store_argument, variables_of
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store import SECRET_FILES, Store
from threefold.settings.sections.toml_tables import with_store
from threefold.storage.stores.address import StoreConfig, location_of, shares_objects
from threefold.storage.stores.store import Unknown

_NAME_IN_QUERY: Final = re.compile(r"(?<=[?&])name=([^&]*)&?")
_IF_NEW: Final = "If {folder} has keys that were made after the attack, add --keys-are-new"


def successor_stores(
    old: Settings, given: Sequence[str], renewed: Collection[str], home: Path, today: date, dialogue: Dialogue
) -> list[Bucket | Disk]:
    """Return the three new stores. ``renewed`` names the old ones whose keys are new already. Raises BadInput."""
    named = {match[1]: text for text in given if (match := _NAME_IN_QUERY.search(text))}
    if given and not named:
        if len(given) == len(STORES):
            return stores_of(given, home, dialogue)
        raise BadInput("--store does not say which store it replaces", hint="add ?name=S2 to it, or give three stores")
    members = members_of(old)
    if len(named) < len(given) or not named.keys() <= {store.name for store in members}:
        raise BadInput(f"each --store needs another of the names {together([store.name for store in members])}")

    chosen: list[Bucket | Disk] = []
    for name, store in zip(STORES, members, strict=True):
        if store.name in named:
            text = _NAME_IN_QUERY.sub("", named[store.name]).rstrip("?&")
            chosen.append(placed(store_of(name, text, chosen, home, dialogue), dialogue))
        elif store.is_served_here or store.url.startswith(UNKNOWN_BUCKET):
            hint = f"name one: --store 'URL?name={store.name}'"
            raise BadInput(f"cannot propose a new place for {store.name}, which has no known server", hint=hint)
        else:
            moved = store.model_copy(update={"name": name, "url": f"{store.url.rstrip('/')}/after-{today}"})
            chosen.append(_with_login(old, moved, home, dialogue, keeps_key=store.name in renewed))
    return chosen


def members_of(old: Settings) -> list[Store]:
    """Return the three old stores that S1, S2 and S3 follow. One that is being replaced is left out."""
    replaced = {store.replaces for store in old.store}
    return [store for store in old.store if store.name not in replaced]


def _with_login(old: Settings, store: Store, home: Path, dialogue: Dialogue, *, keeps_key: bool) -> Bucket:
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
        assert isinstance(asked, Bucket)  # noqa: S101 - its address is a URL
        login, files = asked.store.references, asked.secrets
    table = store.model_dump(exclude={*SECRET_FILES, "replaces"}) | login
    if store.ca_file:
        files[f"{store.name}.pem"] = text_file.read_text(old.path(store.ca_file))
        table["ca_file"] = local_files.secret_file(f"{store.name}.pem")
    return Bucket(Store.model_validate(table), files)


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
            if earlier.name not in renewed and _identity(config) and _identity(config) == _identity(earlier_config):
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
    if not store.is_sftp:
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


def _identity(config: StoreConfig) -> str | None:
    """Return what two equal keys have in common. An SSH key's text changes with its comment and its passphrase."""
    return public_key_of(config) or config.secret_access_key
