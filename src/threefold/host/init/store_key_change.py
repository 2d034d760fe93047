"""Changes the access key of one store while the system runs. lock_out.py tests the keys.

The former key and the new one wait in a folder until the store refuses the former, so an interrupted change continues.
The settings get the new key only after the store has accepted it. Running services then follow (new_keys.py).
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any, Final

import tomlkit

from threefold.host.init.from_stores.given import GivenStore
from threefold.host.init.lock_out import KeyState, LockOut
from threefold.host.init.settings_change import change_settings
from threefold.kernel import local_files
from threefold.kernel.disk import secret_file
from threefold.kernel.parsing import text_file
from threefold.recover.sheet.reaching_stores import disk_of, stores_on_sheet
from threefold.settings.no_credentials import lacks_credentials
from threefold.settings.opened_stores import config_of
from threefold.settings.sections.sections import Settings, load
from threefold.settings.sections.store_section import SECRET_FILES, Store

_FORMER_KEY: Final = "former-key"


def stores_with_keys(settings: Settings) -> list[Store]:
    """List the stores whose access keys a recovery file has."""
    remote = [store for store in stores_on_sheet(settings) if not disk_of(settings, store)]
    return [store for store in remote if store.secret and not lacks_credentials(settings, store)]


def change_folder(settings: Settings, store: Store) -> Path:
    """Return the folder that exists while the change of this store's key is unfinished."""
    return settings.folder / local_files.key_change(settings.system.name, store.name)


class StoreKeyChange:
    """Begins or continues the change of a store's key. Its methods raise BadInput."""

    def __init__(self, config: Path, settings: Settings, store: Store) -> None:
        self._config = config
        folder = change_folder(settings, store)
        used = config_of(settings, store)
        if not (folder / _FORMER_KEY).exists():
            login = {"key_id": used.access_key_id, "secret": used.secret_access_key}
            secret_file.write_new(folder / _FORMER_KEY, json.dumps(login | {"key_passphrase": used.key_passphrase}))
        former = GivenStore(store, **json.loads(secret_file.read(folder / _FORMER_KEY))).changed(ca_file=used.ca_file)
        self.lock_out = LockOut(folder, settings.system.name, [former], [former])
        (self.keys,) = self.lock_out.members

    def advance(self) -> None:
        """After a test, use the new key if it works, and end the change if the former one is refused too."""
        new = self.lock_out.with_new_key(self.keys.given)
        if new is not None and new == self.keys.working:
            self._use(new)
        if self.keys.state is KeyState.LOCKED:
            shutil.rmtree(self.lock_out.folder)

    def _use(self, new: GivenStore) -> None:
        """Write the key into the store's own files in secrets/. A file elsewhere may have other uses, and stays."""
        settings = load(self._config)
        document: Any = tomlkit.parse(text_file.read_text(self._config))
        table = next(table for table in document["store"] if table["name"] == new.name)
        of_others = {one for store in settings.store if store.name != new.name for one in store.references.values()}
        login = {"access_key_id": new.key_id, new.store.kind.secret_key(new.store.references): new.secret}
        secrets = {}
        for key, ending in SECRET_FILES.items():
            if (value := login.get(key)) is None:
                table.pop(key, None)
                continue
            if not table.get(key, "").startswith(local_files.SECRET_PREFIX) or table[key] in of_others:
                table[key] = local_files.secret_reference(f"{settings.system.name}.{new.name}.{ending}")
            secrets[table[key].removeprefix("file:")] = value
        change_settings(self._config, tomlkit.dumps(document), secrets)
