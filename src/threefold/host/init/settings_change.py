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
from threefold.settings.sections.sections import load_tables
from threefold.settings.sections.toml_tables import off_paths, with_key, without_off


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
        secrets[_secret_path(config, name)] = secret
        values[name.removeprefix("alerts.")] = f"file:{_secret_path(config, name)}"
    change_settings(config, _with_alerts(text_file.read_text(config), values), secrets)


def set_desk(config: Path, url: str, key: str) -> None:
    """Name the emergency desk in [desk], and store its key. Raises BadInput."""
    path = _secret_path(config, KEY_FILE)
    text = without_off(text_file.read_text(config), [("desk", "url"), ("desk", "key")])
    if not re.search(r"^\[desk\]", text, re.MULTILINE):
        text += "\n[desk]\n"
    text = with_key(text, "desk", "key", f"file:{path}")
    change_settings(config, with_key(text, "desk", "url", url), {path: key})


def _secret_path(config: Path, name: str) -> str:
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
