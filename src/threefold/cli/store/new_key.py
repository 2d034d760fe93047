"""Asks for the key of the store that replaces another, tests it, and stores it where the services can read it."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import tomlkit

from threefold.cli.shared.common import execute
from threefold.cli.shared.output import Output
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.from_stores.given import GivenStore
from threefold.host.init.settings_change import change_settings, store_secret
from threefold.host.systemd.restart_check import services_lack
from threefold.kernel import local_files
from threefold.kernel.disk.atomic_file import owner_of
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.parsing import text_file
from threefold.recover.before.find_systems import has_system
from threefold.settings.no_credentials import keys_to_enter, variable_of
from threefold.settings.opened_stores import config_of
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import SECRET_FILES, Store
from threefold.storage.stores.store import Unknown, Unmarked


def complete_new_store(config: Path, settings: Settings, dialogue: Dialogue, output: Output) -> bool:
    """Get what the new store lacks of its key, and return whether anything was stored. Raises BadInput, Refused."""
    store = next(each for each in settings.store if each.replaces)
    missing = keys_to_enter(settings, store)
    of_shell = _only_in_this_shell(config, store)
    if not missing and not of_shell:
        return False
    for other in (each for each in settings.store if each is not store):
        config_of(settings, other)  # a shell that lacks all variables is not asked for one key
    secrets_folder = config.resolve().parent / local_files.SECRETS
    dialogue.say(f"{store.name} is {store.address}. Its key will be stored in {secrets_folder}.")
    entered = of_shell | {key: _entered(store, key, dialogue) for key in missing}
    execute(_try(settings, store, entered), output)
    _keep(config, settings, store, entered)
    output.note(f"stored the key of {store.name}; the settings refer to its files")
    return True


def _only_in_this_shell(config: Path, store: Store) -> dict[str, str]:
    """Return the parts of the key that are in variables which the installed services would not have."""
    names = {key: each.removeprefix("env:") for key, each in store.references.items() if each.startswith("env:")}
    values = {key: text_file.stripped(os.environ.get(name, "")) for key, name in names.items()}
    return {key: value for key, value in values.items() if value and services_lack(config, names[key])}


def _entered(store: Store, key: str, dialogue: Dialogue) -> str:
    """Read one part of the key from the variable that `init` would read, or from the terminal. Raises BadInput."""
    credential = store.kind.credential(key)
    variable = variable_of(store.name, credential)
    is_file = credential.is_file
    title = key.replace("_", " ")
    question = f"{store.name}: {'file with the ' * is_file}{title}"
    answer = os.environ.get(variable) or dialogue.ask(question, secret=credential.role != "id" and not is_file)
    if not (answer := text_file.stripped(answer)):
        raise BadInput(f"the {title} of {store.name} is missing", hint=f"enter it on a terminal, or set {variable}")
    is_path = is_file and "PRIVATE KEY" not in answer
    return text_file.read_text(Path(answer).expanduser()).strip() if is_path else answer


async def _try(settings: Settings, store: Store, entered: Mapping[str, str]) -> None:
    """Raise Refused unless the store accepts the key, so that a mistyped one is asked for again."""
    values = {key: entered.get(key) or settings.secret(reference) for key, reference in store.references.items()}
    secret = values.get(store.kind.secret_key(values))
    given = GivenStore(
        store, key_id=values.get("access_key_id"), secret=secret, key_passphrase=values.get("key_passphrase")
    )
    if store.ca_file:
        given = given.changed(ca_file=settings.path(store.ca_file))
    answer = await has_system(given.config(), settings.system.name)
    if isinstance(answer, Unknown) and not isinstance(answer, Unmarked):
        hint = answer.hint or "check its address in the settings"
        raise Refused(f"the key is not stored, because {answer.reason}", hint=f"{hint}; then run this command again")


def _keep(config: Path, settings: Settings, store: Store, entered: Mapping[str, str]) -> None:
    """Write the files, and let them replace the variables in the settings. Raises BadInput."""
    # In /etc/threefold, the settings can belong to root, but the master key belongs to the services' user.
    kind, _, master = settings.keys.master.partition(":")
    owner = owner_of(settings.path(Path(master))) if kind == "file" else None
    text = text_file.read_text(config)
    document: Any = tomlkit.parse(text)
    table = document["store"][settings.store.index(store)]
    for key, value in entered.items():
        reference = store.references[key]
        if reference.startswith("env:"):  # several systems can share the folder
            reference = local_files.secret_reference(f"{settings.system.name}.{store.name}.{SECRET_FILES[key]}")
            table[key] = reference
        store_secret(config, reference.removeprefix("file:"), value, owner)
    if (changed := tomlkit.dumps(document)) != text:
        change_settings(config, changed, {})
