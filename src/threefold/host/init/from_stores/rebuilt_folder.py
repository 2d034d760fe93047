"""Writes the folder of a system from what its stores know: the settings, the key file, and the given access keys."""

from __future__ import annotations

import copy
import secrets
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from pydantic import ValidationError

from threefold.host.init.create import BUCKET, building, store_ports, write_secret
from threefold.host.init.from_stores.members import Member
from threefold.host.init.from_stores.settings_review import HeldSettings, review, whole_table
from threefold.host.init.from_stores.stored_system import StoredSystem
from threefold.host.init.from_stores.successor import MARK_TEXT
from threefold.host.serving.settings_keeper import OWN_SECRETS
from threefold.kernel import local_files
from threefold.kernel.crypto import keyfile
from threefold.kernel.majority import QUORUM
from threefold.kernel.parsing.time_text import iso_milliseconds
from threefold.kernel.parsing.toml_text import parse_toml
from threefold.kernel.store_kinds import StoreKind, kind_of
from threefold.settings.home import REPLICATION_USER, SUPERUSER
from threefold.settings.no_credentials import UNKNOWN_BUCKET
from threefold.settings.sections.desk_section import CA_FILE, KEY_FILE
from threefold.settings.sections.sections import Settings, load
from threefold.settings.sections.store_section import SECRET_FILES, Store
from threefold.settings.sections.toml_tables import OFF, Tables, to_text
from threefold.settings.stored_settings import WITHHELD
from threefold.storage.stores.sftp.host_keys import fingerprints_of

# The other keywords name files of the old machine, or could make libpq read one and send it.
_DSN_KEYWORDS: Final = ("host", "hostaddr", "port", "user", "dbname", "sslmode", "sslrootcert", "target_session_attrs")
_KEPT_OF_STORE: Final = ("provider", "region", "replaces", "lock", "at_site")
_HEAD: Final = f"""\
# Threefold: what is protected, in which stores, and with which key. `threefold init --from-stores` wrote this file.
# Every key is described in docs/reference/configuration.md.
# A line that begins with {OFF}was in the stored settings. `threefold up` switches it on when you give its secret.
# To use another such line, check it and remove that mark.

"""


@dataclass(frozen=True, slots=True)
class Draft:
    """The new folder before it is written. ``files``: the content of its private files, by their paths in it."""

    tables: Tables
    held: list[HeldSettings]
    files: dict[str, str] = field(repr=False)
    owns_primary: bool = False


def draft_of(
    folder: Path,
    reading: StoredSystem,
    members: Sequence[Member],
    *,
    port: int | None = None,
    served: bool = False,
    is_attacked: bool = False,
) -> Draft:
    """Decide the folder's content. ``served``: disks keep the ports at which they are served now. Raises BadInput."""
    stored = reading.settings
    own = {name: value for name, value in stored.own_secrets.items() if name in {*OWN_SECRETS, KEY_FILE, CA_FILE}}
    files = {local_files.REPLICATION_PASSWORD: secrets.token_urlsafe(24)}
    files |= {local_files.secret_file(name): value for name, value in own.items()}
    files[local_files.MASTER_KEY] = keyfile.encode(reading.keyring).strip()
    if stored.superuser not in {"", SUPERUSER}:
        files[local_files.SUPERUSER] = stored.superuser
    disks = [each for each in members if each.is_usable and each.given and each.given.store.folder]
    is_desk = stored.tables.get("desk", {}).get("here") is True
    has_only_disks = len(disks) == sum(each.is_usable for each in members) >= QUORUM
    as_of = next((each.given.as_of for each in members if each.given), None)
    # `up` refuses a folder with stolen keys, so `recover` has to make its database.
    owns_primary = OWN_SECRETS[0] in own and (has_only_disks or is_desk) and not (as_of or is_attacked)
    if owns_primary:  # `up --new-store` creates a lost one
        disks += [each for each in members if not each.is_usable and (not is_desk or _was_disk(each))]
    rest = copy.deepcopy({name: each for name, each in stored.tables.items() if name not in {"keys", "store"}})
    tables = {"system": {}, "keys": {"master": local_files.reference(local_files.MASTER_KEY)}, "store": []} | rest
    _describe_system(tables, reading, owns_primary=owns_primary)
    tables["system"].pop("as_of", None)
    if as_of:
        tables["system"]["as_of"] = iso_milliseconds(as_of)
    _refer_to_stored_files(tables.get("desk", {}), own)
    ports = iter(store_ports(port) * 2 if disks and not served else ())
    for member in members:
        if member in disks:
            tables["store"].append(_disk_table(member, next(ports, 0), files))
        else:
            tables["store"].append(store_table(member, stored.certificates, files))
    held = review(tables, folder, own)
    return Draft(tables, [*held, *_invalid_sections(tables, held)], files, owns_primary)


def _refer_to_stored_files(desk: Tables, own: Collection[str]) -> None:
    """Let [desk] name the key and the certificates that the stores have kept."""
    if KEY_FILE in own:
        desk["key"] = local_files.secret_reference(KEY_FILE)
    if CA_FILE in own:
        desk["ca_file"] = local_files.secret_file(CA_FILE)


def _was_disk(member: Member) -> bool:
    return bool(member.table.get("provider") == f"own-{member.name}")


def _describe_system(tables: Tables, reading: StoredSystem, *, owns_primary: bool) -> None:
    """Set [system]. After a fail-over, the site that was active last takes the first site's place."""
    system, promotion = tables["system"], reading.promotion
    if system.get("data_dir") == local_files.PRIMARY and not owns_primary:
        del system["data_dir"]  # its stores are elsewhere, so `up` protects it like any existing database
    if promotion is not None and promotion.number > int(system.get("after_switch", 0)):
        first = system.get("site") or "primary"
        if promotion.site != first:
            tables["recovery"] = tables.get("recovery", {}) | {"site": first}
        system |= {"site": promotion.site, "after_switch": promotion.number}
        system |= {"dsn": promotion.dsn} if promotion.dsn and not owns_primary else {}
        for each in tables.get("files", ()):
            each["path"] = reading.sources.get(each.get("name"), each.get("path"))
    own = {
        "name": reading.settings.system,
        "dsn": _plain_dsn(system.get("dsn", "")),
        "password": local_files.reference(local_files.REPLICATION_PASSWORD),
    }
    tables["system"] = own | system | own


def _plain_dsn(dsn: str) -> str:
    parameters: Tables = {}
    with suppress(psycopg.Error):
        parameters = {name: value for name, value in conninfo_to_dict(dsn).items() if name in _DSN_KEYWORDS}
    defaults = {"host": "127.0.0.1", "port": "5432", "dbname": "postgres"} if not parameters else {}
    parameters = defaults | {"user": REPLICATION_USER} | parameters
    return make_conninfo("", **{name: parameters[name] for name in _DSN_KEYWORDS if name in parameters})


def _references(name: str, files: dict[str, str], values: Mapping[str, str | None]) -> Tables:
    """Add a store's credentials to ``files``, and return the keys of its table that refer to them."""
    references = {}
    for key, value in values.items():
        if value is not None:
            path = local_files.secret_file(f"{name}.{SECRET_FILES[key]}")
            files[path] = value
            references[key] = f"file:{path}"
    return references


def _login(member: Member, kind: StoreKind) -> dict[str, str | None]:
    """Return the parts of a store's login, by their keys. They are empty if the store has no credentials."""
    given = member.given
    login: dict[str, str | None]
    if given is None or not member.is_usable:
        login = {"access_key_id": "", kind.secret_key(member.table): ""}
    else:
        secret_key = kind.secret_key(given.store.references)
        login = {"access_key_id": given.key_id, secret_key: given.secret, "key_passphrase": given.key_passphrase}
    return {key: value for key, value in login.items() if key in kind.keys}


def _disk_table(member: Member, port: int, files: dict[str, str]) -> Tables:
    """The table of a store that `threefold up` serves. Without its disk, `up --new-store` creates it."""
    given = member.given if member.is_usable else None
    name = Store(name=member.name, url=f"s3://{BUCKET}").name  # it is valid as a file's name
    endpoint = f"http://127.0.0.1:{port}" if port or given is None else given.store.endpoint
    table = {"name": name, "url": given.store.url if given else f"s3://{BUCKET}", "endpoint": endpoint}
    key_id, secret = (given.key_id, given.secret) if given else (secrets.token_hex(10), secrets.token_urlsafe(32))
    table |= _references(name, files, {"access_key_id": key_id, "secret_access_key": secret})
    table |= {"provider": f"own-{name}", "region": "this-machine"}
    table |= {key: member.table[key] for key in ("replaces", "lock") if key in member.table}
    return table | ({"folder": str(given.store.folder)} if given else {})


def store_table(member: Member, certificates: Mapping[str, str], files: dict[str, str]) -> Tables:
    """The table of a store elsewhere. Adds its files to ``files``; those of its key are empty without credentials."""
    stored = {key: value for key, value in member.table.items() if value != WITHHELD}
    name, given = Store(name=member.name, url=UNKNOWN_BUCKET).name, member.given
    table: Tables = {"name": name, "url": f"{UNKNOWN_BUCKET}/{name}"}
    certificate = certificates.get(name, "")
    if given is not None and given.store.folder is None:
        table |= given.store.model_dump(include={"url", "endpoint", "allow_http", "provider"}, exclude_defaults=True)
        certificate = given.store.ca_file.read_text() if given.store.ca_file else ""
    elif "folder" not in stored and stored.get("provider") != f"own-{name}":
        table |= {key: stored[key] for key in ("url", "endpoint", "allow_http") if key in stored}
    table |= {key: stored[key] for key in _KEPT_OF_STORE if key in stored}
    if table.get("provider") == f"own-{name}":  # `up` would serve it, but it is not a folder of this machine
        table["provider"] = f"server-{name}"
    is_unconfirmed = "region" in table and "endpoint" not in table and not member.answers  # it can be AWS's default
    if given is not None and given.store.region and not is_unconfirmed:
        table["region"] = given.store.region
    if given is not None and given.store.at_site is not None:
        table["at_site"] = given.store.at_site
    kind = kind_of(table["url"])
    if "host_key" in kind.keys:
        table["host_key"] = _host_key(member)
    if certificate and "ca_file" in kind.keys:
        ca_file = local_files.secret_file(f"{name}.pem")
        files[ca_file] = certificate
        table["ca_file"] = ca_file
    return table | _references(name, files, _login(member, kind))


def _host_key(member: Member) -> str:
    """Choose the store's host key. A given one is newer than the stored one, unless only its notation differs."""
    stored = str(member.table.get("host_key", ""))
    given = member.given.store.host_key if member.given else ""
    return given if given and fingerprints_of(given) != fingerprints_of(stored) else stored


def _invalid_sections(tables: Tables, held: Sequence[HeldSettings]) -> list[HeldSettings]:
    """Find the sections that this version refuses, such as those of a newer one. They must not prevent a recovery."""
    try:
        Settings(**parse_toml(to_text(tables, {path for each in held for path in each.paths}), "the stored settings"))
    except ValidationError as error:
        names = {str(each["loc"][0]) for each in error.errors() if each["loc"]} - {"system", "keys", "store"}
        return [whole_table((name,), tables[name], "is not valid here") for name in sorted(names & tables.keys())]
    return []


def write_folder(folder: Path, draft: Draft, switched_off: Collection[HeldSettings]) -> Settings:
    """Create the folder, or nothing. Raises BadInput."""
    with building(folder, None) as new:
        for path, content in draft.files.items():
            write_secret(new / path, content)
        for store in draft.tables["store"]:
            if "folder" in store:
                (new / local_files.STORAGE / store["name"]).symlink_to(store["folder"])
        if not draft.owns_primary:
            (new / local_files.FROM_STORES).write_text(MARK_TEXT)
        text = to_text(draft.tables, {path for each in switched_off for path in each.paths})
        (new / local_files.SETTINGS).write_text(_HEAD + text, encoding="utf-8")
        load(new / local_files.SETTINGS)
    return load(folder / local_files.SETTINGS)
