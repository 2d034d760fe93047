"""Replaces the stores' keys after an attack, and tests that each store takes the new key and refuses the stolen one.

Only a person can change a key on a rented server or at a provider. The new keys wait in a folder of their own until
the successor's folder has them, so a repeated command uses the same ones. Nothing else is remembered: each run tests
the stores again.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import date
from enum import StrEnum
from pathlib import Path
from typing import Final

from threefold.host.init.after_attack_steps import NEW_KEY_FILE
from threefold.host.init.create import STORES
from threefold.host.init.for_database.store_choice import RemoteStoreChoice
from threefold.host.init.from_stores.given import GivenStore
from threefold.host.init.from_stores.members import Member, is_at
from threefold.host.init.from_stores.rebuilt_folder import store_table
from threefold.host.init.key_reach import identity_of_key, is_accepted, public_key_of
from threefold.host.init.settings_change import change_settings
from threefold.host.init.successor_system import members_of, moved_url
from threefold.kernel import local_files
from threefold.kernel.clock import SystemClock
from threefold.kernel.disk.atomic_file import replace_file
from threefold.kernel.errors import BadInput
from threefold.kernel.parsing import text_file
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import Store
from threefold.settings.sections.toml_tables import Tables, with_store
from threefold.storage.stores.store import Unknown

_KEY_LOGIN: Final = {"private_key": "file:none", "password": None, "key_passphrase": None}


class KeyState(StrEnum):
    """How far the key of a store is replaced. The values are in JSON."""

    SILENT = "silent"
    NEEDS_NEW_KEY = "needs_new_key"
    TAKES_STOLEN_KEY = "takes_stolen_key"  # and the new one
    LOCKED = "locked"


@dataclass(slots=True)
class StoreKeys:
    """One store, and what its last test has shown. ``given`` has the key with which the system has used it."""

    given: GivenStore
    state: KeyState | None = None
    working: GivenStore | None = None  # with a key that it accepts
    has_program: bool = True  # it runs threefold-sftp, as far as that is known
    knows_stolen_key: bool = True  # otherwise only the user can tell that it is revoked

    @property
    def has_new_key(self) -> bool:
        return self.state in {KeyState.TAKES_STOLEN_KEY, KeyState.LOCKED}


class LockOut:
    """The stores of an attacked system. ``stolen`` has those of the recovery file, and ``given`` also the user's."""

    def __init__(self, folder: Path, system: str, stolen: Sequence[GivenStore], given: Sequence[GivenStore]) -> None:
        self.folder = folder  # of the new keys
        self._system = system
        self._stolen = [each for each in stolen if each.secret and not each.store.folder]
        self._disks = [each for each in given if each.store.folder]
        self._known = {each.name: StoreKeys(each) for each in given if not each.store.folder}
        self.members = list(self._known.values())

    def follow(self, settings: Settings) -> None:
        """Take the members from the settings of the trusted time. The recovery file may be older."""
        remote = [each for each in members_of(settings) if not each.is_served_here]
        addresses = [
            each.model_copy(update={"ca_file": each.ca_file and settings.path(each.ca_file)}) for each in remote
        ]
        self.members = [self.access_to(each) for each in addresses]

    def access_to(self, store: Store) -> StoreKeys:
        """Return the known store of this name, or else this one."""
        return self._known.setdefault(store.name, StoreKeys(GivenStore(store, is_named=True, lacks_key=True)))

    def logins(self) -> list[GivenStore]:
        """Return the tested stores, each with the key that works. One that has refused its key is not tried again."""
        found = []
        for each in self.members:
            is_refused = each.state is KeyState.NEEDS_NEW_KEY and each.given.secret is not None
            found.append(each.working or replace(each.given, lacks_key=each.given.lacks_key or is_refused))
        return [*found, *self._disks]

    def is_given(self, store: Store) -> bool:
        """Decide whether the recovery file or the user has named a store of this name and address."""
        return store.name in self._known and is_at(self._known[store.name].given, store.model_dump())

    def is_stolen(self, given: GivenStore) -> bool:
        """Decide whether the recovery file has this key, so that the attacked server had it too."""
        return identity_of_key(given.config()) in {identity_of_key(each.config()) for each in self._stolen}

    def key_of_earlier_steps(self) -> str:
        """Return the SSH key that the manual's single steps have made in the current folder, or ""."""
        with suppress(BadInput, StopIteration):
            server = next(each.given for each in self.members if each.given.store.kind.has_keeper)
            key = text_file.read_text(Path(NEW_KEY_FILE))
            with_key = _with_ssh_key(server, key)
            return key if public_key_of(with_key.config()) and not self.is_stolen(with_key) else ""
        return ""

    def make_ssh_key(self) -> None:
        """Make the one key for all rented servers, unless it exists. Raises BadInput."""
        import asyncssh  # noqa: PLC0415 - the SSH library loads slowly

        if not (self.folder / NEW_KEY_FILE).exists():
            new = asyncssh.generate_private_key("ssh-ed25519").export_private_key().decode()
            self._keep(NEW_KEY_FILE, self.key_of_earlier_steps() or new)

    def keep_bucket_key(self, given: GivenStore) -> None:
        """Remember the new key of a bucket. Raises BadInput."""
        self._keep(f"{given.name}.json", json.dumps({"key_id": given.key_id, "secret": given.secret}))

    def _keep(self, name: str, content: str) -> None:
        try:
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            replace_file(self.folder / name, content)
        except OSError as error:
            raise BadInput(f"cannot write into {self.folder}: {error.strerror}", hint="run it with sudo") from None

    def with_new_key(self, given: GivenStore) -> GivenStore | None:
        """Return the store with its new key, or None if there is none yet."""
        with suppress(OSError):
            if given.store.kind.has_keeper:
                return _with_ssh_key(given, (self.folder / NEW_KEY_FILE).read_text())
            return replace(given, lacks_key=False, **json.loads((self.folder / f"{given.name}.json").read_text()))
        return None

    async def test(self, stores: Sequence[StoreKeys]) -> None:
        """Log in to each store that is not locked yet. Call it rarely: servers ban an address after a few refusals."""
        await asyncio.gather(*(self._test(each) for each in stores if each.state is not KeyState.LOCKED))

    async def _test(self, access: StoreKeys) -> None:
        new = self.with_new_key(access.given)
        takes_new = await is_accepted(new.config(self._system)) if new else False
        access.working = new if takes_new is True else None
        access.state = KeyState.LOCKED if access.working else KeyState.NEEDS_NEW_KEY
        if isinstance(takes_new, Unknown):
            access.state = KeyState.SILENT
            return
        old_logins = self._old_logins(access.given, new)
        access.knows_stolen_key = bool(old_logins)
        for old in old_logins:
            takes_old = await is_accepted(old.config(self._system))
            if isinstance(takes_old, Unknown):
                access.state = KeyState.SILENT
            elif takes_old:
                access.state = KeyState.TAKES_STOLEN_KEY if takes_new else KeyState.NEEDS_NEW_KEY
                access.working = access.working or old
                break
        if access.working and access.given.store.kind.has_keeper:
            from threefold.storage.stores.sftp.kept import keeping_of_server  # noqa: PLC0415 - loads the SSH library

            keeping = await keeping_of_server(access.working.config(self._system), SystemClock())
            access.has_program = keeping.keeps is not False

    def _old_logins(self, given: GivenStore, new: GivenStore | None) -> list[GivenStore]:
        """List the store with each key that has to be revoked. A newer server shares the file's SSH key."""
        found = [given, *(each for each in self._stolen if is_at(each, given.store.model_dump()))]
        if len(found) == 1 and given.store.kind.has_keeper:
            shared = [each for each in self._stolen if each.store.private_key][:1]
            found += [replace(each, store=given.store.model_copy(update=_KEY_LOGIN)) for each in shared]
        by_key = {identity_of_key(each.config()): each for each in found if each.secret}
        return [each for key, each in by_key.items() if new is None or key != identity_of_key(new.config())]

    def give_keys(self, settings: Settings) -> None:
        """Let the folder that reads the old copies use each new key that works. Raises BadInput."""
        config = settings.folder / local_files.SETTINGS
        text = text_file.read_text(config)
        files: dict[str, str] = {}
        for store in settings.store:
            access = self._known.get(store.name)
            if access and access.working and is_at(access.working, store.model_dump()):
                text = with_store(text, store.name, _table(store, access.working, files))
        change_settings(config, text, files)

    def successor_stores(self, settings: Settings, today: date) -> list[RemoteStoreChoice]:
        """Return the members as S1 to S3, in new folders and with the new keys. All of them have to be locked."""
        chosen = []
        for name, access in zip(STORES, self.members, strict=True):
            assert access.working  # noqa: S101
            assert access.state is KeyState.LOCKED  # noqa: S101
            moved = access.working.changed(name=name, url=moved_url(access.working.store.url, today))
            stored = next((each for each in settings.store if is_at(access.working, each.model_dump())), moved.store)
            files: dict[str, str] = {}
            table = _table(stored.model_copy(update={"name": name, "replaces": None}), moved, files)
            chosen.append(RemoteStoreChoice(Store.model_validate(table), {Path(k).name: v for k, v in files.items()}))
        return chosen


def _with_ssh_key(given: GivenStore, key: str) -> GivenStore:
    return replace(given.changed(**_KEY_LOGIN), key_id=None, secret=key.strip(), key_passphrase=None, lacks_key=False)


def _table(stored: Store, login: GivenStore, files: dict[str, str]) -> Tables:
    """Return the [[store]] with the address and the key of ``login``, and add its secrets to ``files``."""
    table = stored.model_dump(mode="json", exclude_defaults=True, exclude_none=True)
    return store_table(Member(table, login, answers=True), {}, files)
