"""Changes a settings file together with its secrets, so that the user edits no file and sets no mode."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import tomlkit

from threefold.health.alerts.channel_kinds import CHANNEL_KINDS
from threefold.host.init.from_stores.successor import replace_settings
from threefold.host.init.unattended_choices import Unattended
from threefold.kernel import local_files
from threefold.kernel.disk.atomic_file import Owner, owner_of, replace_file
from threefold.kernel.errors import BadInput
from threefold.kernel.parsing import text_file
from threefold.kernel.parsing.toml_text import parse_toml
from threefold.settings.sections.desk_section import KEY_FILE
from threefold.settings.sections.sections import Settings, load_tables
from threefold.settings.sections.store_section import SECRET_FILES
from threefold.settings.sections.toml_tables import (
    Tables,
    off_paths,
    with_key,
    with_store_after,
    without_off,
    without_store,
    without_store_key,
)


def change_settings(config: Path, text: str, secrets: Mapping[str, str]) -> None:
    """Write the ``secrets``, by their paths in the folder, and then the settings. Invalid settings change nothing.

    Raises BadInput.
    """
    load_tables(config, parse_toml(text, str(config)))
    for path, secret in secrets.items():
        store_secret(config, path, secret)
    replace_settings(config, text)


def store_secret(config: Path, path: str, secret: str, owner: Owner | None = None) -> None:
    """Write a private file next to the settings, for their owner: under sudo, that is not root. Raises BadInput."""
    file = config.resolve().parent / path
    try:
        owner = owner or owner_of(file) or owner_of(file.parent) or owner_of(config)
        if not file.parent.exists():
            file.parent.mkdir(mode=0o700)
            if owner is not None and os.geteuid() == 0:
                os.chown(file.parent, owner.uid, owner.gid)
        replace_file(file, f"{secret}\n", owner=owner, requires_owner=False)
    except OSError as error:
        raise BadInput(f"cannot write {file}: {error.strerror}", hint="run the command with sudo") from None


def set_receivers(config: Path, given: Unattended, *, without: Collection[str] = ()) -> None:
    """Add the given receivers to [alerts]. Each replaces an earlier one of its kind.

    ``without`` names keys to delete. Raises BadInput.
    """
    replaced = [kind for kind in CHANNEL_KINDS if given.alerts.get(kind.name)]
    deleted = [*without, *(key.name for kind in replaced for key in kind.keys if key.is_of_receiver)]
    values = dict.fromkeys(deleted) | given.alerts_keys()
    if _has_had_webhook(text_file.read_text(config)):
        values.pop("webhook_messages", None)  # the receiver may rely on the messages that it has got so far
    secrets = {}
    for name, secret in given.secrets().items():
        secrets[secret_path(config, name)] = secret
        values[name.removeprefix("alerts.")] = f"file:{secret_path(config, name)}"
    change_settings(config, _with_alerts(text_file.read_text(config), values), secrets)


def with_successor(config: Path, settings: Settings, table: Tables, *, keeps_old: bool) -> str:
    """Return the text of the settings with the ``table`` of a store that replaces another. Raises BadInput.

    An earlier successor is left out, and without ``keeps_old`` so is the store that is being replaced.
    """
    text = text_file.read_text(config)
    old = table["replaces"]
    earlier = next((each.name for each in settings.store if each.replaces), "")
    others = [each.name for each in settings.store if each.name != earlier]
    text = with_store_after(without_store(text, earlier), old if old in others else others[-1], table)
    text = text if keeps_old else without_store(text, old)
    if table not in parse_toml(text, str(config))["store"]:
        raise BadInput(f"cannot add a store to {config}", hint="write each store there as a table [[store]]")
    load_tables(config, parse_toml(text, str(config)))
    return text


def finish_replacement(config: Path, settings: Settings, old: str, new: str) -> None:
    """Remove the store ``old`` and its secrets, now that ``new`` has replaced it. Raises BadInput.

    ``settings`` may have the old store's table. Its secrets go first, so that a repetition can still find them.
    """
    text = without_store_key(without_store(text_file.read_text(config), old), new, "replaces")
    load_tables(config, parse_toml(text, str(config)))
    _delete_secrets(config, text, settings, old)
    if text != text_file.read_text(config):
        replace_settings(config, text)


def _delete_secrets(config: Path, text: str, settings: Settings, name: str) -> None:
    """Delete the files in secrets/ of a store that the new ``text`` of the settings lacks. Raises BadInput.

    A file stays if that text names it, or the settings of another system in the folder. So does a ``ca_file``, which is
    no secret: without it, the settings that still name the store could not be opened.
    """
    folder = config.resolve().parent
    tables = [each for each in settings.store if each.name == name]
    paths = [path for each in tables for path in each.references.values()]
    paths += [secret_path(config, f"{name}.{ending}") for ending in SECRET_FILES.values()]
    try:
        others = [
            each.read_text(errors="replace") for each in folder.glob("*.toml") if each.resolve() != config.resolve()
        ]
        for file in (folder / each.removeprefix("file:") for each in paths):
            is_used = any(f"{local_files.SECRETS}/{file.name}" in each for each in (text, *others))
            if file.parent == folder / local_files.SECRETS and not is_used:
                file.unlink(missing_ok=True)
    except OSError as error:
        raise BadInput(f"cannot delete the key of {name}: {error.strerror}", hint="run the command with sudo") from None


def set_desk(config: Path, url: str, key: str) -> None:
    """Name the emergency desk in [desk], and store its key. Raises BadInput."""
    path = secret_path(config, KEY_FILE)
    text = without_off(text_file.read_text(config), [("desk", "url"), ("desk", "key")])
    if not re.search(r"^\[desk\]", text, re.MULTILINE):
        text += "\n[desk]\n"
    text = with_key(text, "desk", "key", f"file:{path}")
    change_settings(config, with_key(text, "desk", "url", url), {path: key})


def secret_path(config: Path, name: str) -> str:
    """Return the path of a secret's file. The systems of /etc/threefold share a folder, so they add their names."""
    prefix = "" if config.resolve().name == local_files.SETTINGS else f"{config.resolve().stem}."
    return local_files.secret_file(f"{prefix}{name}")


def _has_had_webhook(text: str) -> bool:
    """Decide whether the settings have a webhook or its choice of messages, or had one before a recovery."""
    keys = tomlkit.parse(text).get("alerts", {})
    return "webhook" in keys or "webhook_messages" in keys or ("alerts", "webhook") in off_paths(text)


def _with_alerts(text: str, values: Mapping[str, Any]) -> str:
    """Set keys of [alerts], and delete those whose value is None. Their lines from before a recovery are deleted."""
    groups = [[key.name for key in kind.keys] for kind in CHANNEL_KINDS]
    outdated = [("alerts", key) for group in groups if values.keys() & group for key in group]
    document = tomlkit.parse(without_off(text, outdated))
    for key in values:
        document.get("alerts", {}).pop(key, None)
    text = tomlkit.dumps(document)
    if not re.search(r"^\[alerts\]", text, re.MULTILINE):
        text += "\n[alerts]\n"
    for key, value in reversed(list(values.items())):
        if value is not None:  # tomlkit would add it below the lines of later tables that are switched off
            text = with_key(text, "alerts", key, value)
    return text
