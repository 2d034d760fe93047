"""The folder that `threefold init` creates, with its settings. kernel/local_files.py lists what is in it.

An entry of ``storage/`` is a folder, or a link to the ``folder`` of its [[store]].
"""

from __future__ import annotations

import os
import shlex
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.kernel import local_files
from threefold.kernel.errors import BadInput, NoSettings
from threefold.settings.deployment_reader import ownership_of
from threefold.settings.home_folder import HomeFolder
from threefold.settings.sections import IF_LOST
from threefold.settings.sections.sections import Settings, load
from threefold.settings.sections.store_section import Store

SUPERUSER = "postgres"
REPLICATION_USER = "threefold"
CRM_USER = "crm"  # also the name of its database


@dataclass(frozen=True, slots=True)
class Home(HomeFolder):
    """An existing folder and its settings."""

    settings: Settings

    @classmethod
    def at(cls, folder: Path, *, new_store: str | None = None) -> Home:
        """Open a folder. ``new_store``: a store whose folder may be missing, because it lost its disk.

        Raises BadInput if it has no settings, or if it has its own primary and the folder of another store is missing.
        An existing database may be waiting for the other two stores, so they must start.
        """
        config = folder / local_files.SETTINGS
        if not config.exists():
            hint = f"create one: threefold init {folder}; {IF_LOST}"
            raise NoSettings(f"there is no threefold.toml in {folder}", hint=hint)
        home = cls(folder.resolve(), load(config))
        names = [store.name for store in home.local_stores]
        if new_store is not None and new_store not in names:
            hint = f"the settings name {', '.join(names)}" if names else "see docs/howto/replace-a-store.md"
            raise BadInput(f"there is no store {new_store} on this machine", hint=hint)
        for store in home.local_stores if home.owns_primary else ():
            if store.endpoint is None:
                raise BadInput(
                    f"`threefold up` cannot run store {store.name}: a folder with its own database has its own stores",
                    hint="for stores elsewhere, see docs/howto/run-the-crm.md#for-a-team",
                )
            if store.name != new_store and not home.has_storage(store.name):
                raise BadInput(
                    f"`threefold up` cannot run store {store.name}: {home.storage(store.name)} is missing or empty",
                    hint=f"if it lost its disk, `threefold up {shlex.quote(str(folder))} --new-store {store.name}` "
                    "creates it again and fills it; for stores elsewhere use `threefold protect` instead of `up`",
                )
        return home

    @property
    def primary(self) -> Path:
        return self.folder / local_files.PRIMARY

    @property
    def owns_primary(self) -> bool:
        """Whether `threefold up` creates and runs the database. False: it protects an existing one."""
        return ownership_of(self.settings, self.folder).owns_primary

    @property
    def local_stores(self) -> list[Store]:
        """The stores whose servers `threefold up` runs, also those whose folder is lost."""
        return [store for store in self.settings.store if self._is_local(store)]

    def _is_local(self, store: Store) -> bool:
        if self.owns_primary and not self.settings.desk.here:  # of these, only a desk has a choice of its stores
            return True
        if not (store.endpoint or "").startswith("http://127.0.0.1:"):
            return False
        if store.folder is not None or not (self.folder / local_files.STORAGE).is_dir():
            return store.folder is not None
        return os.path.lexists(self.storage(store.name)) or store.provider == f"own-{store.name}"

    @property
    def primary_port(self) -> int:
        return int(str(conninfo_to_dict(self.settings.system.dsn).get("port") or "").partition(",")[0] or 5432)

    @property
    def serves_plan(self) -> bool:
        """Whether `threefold up` serves the plan. A folder without [plan] has no port for it."""
        return "plan" in self.settings.model_fields_set

    def disk(self, store: Store) -> Path:
        """The real folder of a local store, also before `link_stores` has run."""
        return (self.settings.path(store.folder) if store.folder else self.storage(store.name)).resolve()

    def link_stores(self) -> None:
        """Make the links in storage/ follow the settings, as on a new machine. Raises BadInput."""
        for store in self.local_stores:
            link, folder = self.storage(store.name), store.folder and self.settings.path(store.folder).resolve()
            if folder is None or link.resolve() == folder:
                continue
            try:
                link.parent.mkdir(mode=0o700, exist_ok=True)
                if link.is_symlink():
                    link.unlink()
                link.symlink_to(folder)
            except OSError as error:
                raise BadInput(
                    f"cannot make {link} a link to {folder}: {error.strerror}",
                    hint=f"check that path, and `folder` of [[store]] {store.name}",
                ) from None

    @property
    def lacks_key_file(self) -> bool:
        kind, _, path = self.settings.keys.master.partition(":")
        return kind == "file" and not os.path.lexists(self.settings.path(Path(path)))

    @property
    def key_export(self) -> str:
        """The command that writes the key file again. It asks for the passphrase."""
        file = self.settings.path(Path(self.settings.keys.master.partition(":")[2]))
        return shlex.join(["threefold", "keys", "export", "--config", str(self.config), "--to", str(file)])

    def secret(self, name: str) -> str:
        """The content of a file in secrets/."""
        return self.settings.secret(local_files.secret_reference(name))

    def address(self, store: Store) -> str:
        """HOST:PORT of a local storage server."""
        return urlsplit(store.endpoint or "").netloc

    def superuser_conninfo(self, dbname: str = "postgres") -> str:
        """To log into the primary as its superuser. Contains the password: never use it in an argument list."""
        return make_conninfo(
            host="127.0.0.1",
            port=self.primary_port,
            user=SUPERUSER,
            password=self.secret("postgres.password"),
            dbname=dbname,
        )

    def crm_conninfo(self) -> str:
        """To connect to the CRM's database as the CRM. Contains the password: never use it in an argument list."""
        return make_conninfo(
            host="127.0.0.1",
            port=self.primary_port,
            user=CRM_USER,
            password=self.secret("crm.password"),
            dbname=CRM_USER,
        )

    def server_keys(self, store: Store) -> dict[str, str]:
        """Return the variables that give the server of a local store its key, and let it follow the key's files."""
        variables = {}
        for part, given in (("ACCESS_KEY_ID", store.access_key_id), ("SECRET_ACCESS_KEY", store.secret_access_key)):
            variables[f"THREEFOLD_STORAGE_{part}"] = self.settings.secret(given or "")
            if given and given.startswith("file:"):
                file = self.settings.path(Path(given.removeprefix("file:")))
                variables[f"THREEFOLD_STORAGE_{part}_FILE"] = str(file.absolute())
        return variables


def admin_option(folder: Path) -> str:
    """Return the option --admin for a hint, with the superuser that `threefold init` has found."""
    return f"--admin {shlex.quote(superuser_of(folder))}"


def superuser_of(folder: Path) -> str:
    """Return the name of the superuser of a folder's database."""
    try:
        name = (folder / local_files.SUPERUSER).read_text(encoding="utf-8").strip()
    except (OSError, ValueError):
        name = ""
    return name or SUPERUSER
