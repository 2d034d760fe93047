"""Finds the settings that wait for a secret after a recovery, and switches them on when it is given.

A stored reference could name any file, such as the master key (settings_review.py). So none is followed: each secret is
given again, gets a file of its own in secrets/, and the reference is replaced.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import reduce
from operator import getitem
from pathlib import Path
from typing import Any, Final

import psycopg

from threefold.health.alerts.channel_kinds import CHANNEL_KEYS, URL_KEYS
from threefold.host.init.from_stores.settings_review import HeldSettings, review
from threefold.host.init.from_stores.successor import at_server_of
from threefold.host.init.settings_change import change_settings
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput
from threefold.kernel.parsing import text_file
from threefold.settings.sections.alerts_section import REFERENCE_PREFIXES
from threefold.settings.sections.sections import Settings, load
from threefold.settings.sections.toml_tables import (
    FILE_KEYS,
    KeyPath,
    dotted,
    leaves_of,
    off_paths,
    switched_on,
    with_keys_switched_on,
)
from threefold.settings.sections.values import is_address
from threefold.settings.stored_settings import WITHHELD

_TITLES: Final = {
    **{f"alerts.{name}": key.title for name, key in CHANNEL_KEYS.items() if key.title},
    "records.password": "the password of the database role for undo",
    "crm.password": "the password of the CRM's database role",
    "desk.key": "the emergency desk's key",
    "source.password": "the managed database's password",
    "source.copy_password": "the password of the copy's superuser",
}
OF_THE_PRIMARY: Final = (("records", "dsn"), ("crm", "dsn"))


@dataclass(frozen=True, slots=True)
class Secret:
    """A missing secret or certificate: the key that refers to it, and its ``file`` in the folder."""

    path: KeyPath
    file: str

    @property
    def title(self) -> str:
        return _TITLES.get(_name(self.path), _name(self.path))

    @property
    def variable(self) -> str:
        """Name the variable that gives it without a terminal. That of the mail server is the same as for `init`."""
        return re.sub(r"\W", "_", _name(self.path)).upper().replace("ALERTS_SMTP_", "SMTP_")

    @property
    def is_file(self) -> bool:
        """Whether the user names a file, because the content has several lines."""
        return self.path[-1] in {*FILE_KEYS, "service_account_key"}

    def content(self, answer: str) -> str:
        """Return what to store for the user's answer. Raises BadInput, which does not quote a secret."""
        if self.is_file:
            return text_file.read_text(Path(answer.strip()).expanduser())
        if self.path[-1] not in URL_KEYS:
            return text_file.stripped(answer)
        url = text_file.plain_blanks(answer).strip()
        check = CHANNEL_KEYS[str(self.path[-1])].check_address or is_address
        try:
            check(url)
        except ValueError as error:
            raise BadInput(str(error)) from None
        return url


@dataclass(frozen=True, slots=True)
class WaitingSettings:
    """Settings that work only with all their ``secrets``.

    ``off``: the keys and tables to switch on. ``values``: their other keys, which say where the secrets will go.
    """

    secrets: tuple[Secret, ...]
    off: tuple[KeyPath, ...]
    values: Mapping[KeyPath, Any]

    @property
    def is_for_alerts(self) -> bool:
        return (self.off[0] if self.off else self.secrets[0].path)[0] == "alerts"


def waiting_settings(config: Path) -> list[WaitingSettings]:
    """List what waits for a secret, and the receivers and the source that wait only for consent. Raises BadInput."""
    settings = load(config)
    text = text_file.read_text(config)
    found = list(_without_files(settings))
    if off := off_paths(text):
        tables = with_keys_switched_on(text)
        groups = [each for each in review(tables, settings.folder, {}) if each.connects and off.issuperset(each.paths)]
        found += filter(None, (_waiting(each, tables, settings) for each in groups))
    return [each for each in found if each.secrets or each.is_for_alerts or ("source",) in each.off]


def give(config: Path, waiting: WaitingSettings, contents: Mapping[Secret, str]) -> None:
    """Store the secrets, and switch their settings on. Raises BadInput."""
    references = {each.path: each.file if each.path[-1] in FILE_KEYS else f"file:{each.file}" for each in contents}
    text = switched_on(text_file.read_text(config), waiting.off, {**waiting.values, **references})
    change_settings(config, text, {secret.file: content for secret, content in contents.items()})


def _waiting(held: HeldSettings, tables: Any, settings: Settings) -> WaitingSettings | None:
    """Describe a group that is switched off. Returns None if secrets cannot complete it."""
    keys = dict(leaf for path in held.paths for leaf in leaves_of(path, reduce(getitem, path, tables)))
    values = {path: value for path, value in keys.items() if not is_asked_for(path, value)}
    if WITHHELD in values.values():
        return None
    try:  # these name the lost primary
        values |= {path: at_server_of(values[path], settings.system.dsn) for path in OF_THE_PRIMARY if path in values}
    except psycopg.Error:
        return None
    secrets = tuple(Secret(path, local_files.secret_file(_name(path))) for path in keys if path not in values)
    return WaitingSettings(secrets, held.paths, values)


def is_asked_for(path: KeyPath, value: object) -> bool:
    """Decide whether a key refers to a secret or a file, which the user has to give again."""
    is_reference = text_file.stripped(str(value)).lower().startswith(REFERENCE_PREFIXES)
    return is_reference or path[-1] in FILE_KEYS or (value == WITHHELD and path[-1] in URL_KEYS)


def _without_files(settings: Settings) -> Iterator[WaitingSettings]:
    """Find the secrets of settings that were copied without all of secrets/."""
    for path, value in leaves_of((), settings.model_dump(include={"alerts": True, "records": {"password"}})):
        reference = re.fullmatch(r"file:(secrets/[\w.-]+)", str(value))
        if reference and _is_absent(settings.folder / reference[1]):
            yield WaitingSettings((Secret(path, reference[1]),), (), {})


def _is_absent(file: Path) -> bool:
    try:
        return not file.exists()
    except OSError:  # this user may not look, which is reported where the secret is read
        return False


def _name(path: KeyPath) -> str:
    """Name a key with characters that are safe in a file's name and on a terminal."""
    return re.sub(r"[^A-Za-z0-9_.-]", "_", dotted(path))
