"""Writes the recovery file into the folder of the settings, and finds the changes that outdate it.

As for the sheet (printed.py), a record has the essentials of the last file that a command has asked the user to fetch.
Every user may read the record, so it has only keyed digests.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.kernel import local_files
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Hmac, Keyring
from threefold.kernel.crypto.sealed_document import nonce_from
from threefold.kernel.disk.atomic_file import READABLE, owner_of, replace_file
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.parsing import text_file
from threefold.recover.sheet.file_format import RecoveryFile, StoreEntry, to_text
from threefold.recover.sheet.reaching_stores import disk_of, stores_on_sheet, trusted_for
from threefold.settings.no_credentials import lacks_credentials
from threefold.settings.sections.alerts_section import REFERENCE_PREFIXES
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import SECRET_FILES, Store
from threefold.settings.sections.toml_tables import FILE_KEYS, dotted, leaves_of
from threefold.settings.stored_settings import secrets_of, storable_tables
from threefold.storage.stores.sftp.host_keys import fingerprints_of

_STORES: Final = "the list of stores"
_ALERTS: Final = "an address for alerts"
_OPENER: Final = "the passphrase or the set of shares"
_LOCK_OUT: Final = "the lock-out of the former passphrase"
_RENEWED: Final = (*FILE_KEYS, "refresh_token")  # these change by themselves, and a recovery works without them
_DIGEST_DIGITS: Final = 16


def write_recovery_file(
    settings: Settings, config: Path, keyring: Keyring, wrapped: Sequence[bytes], clock: Clock
) -> Path:
    """Write the file for the user to fetch, and return its path. Raises BadInput, Refused.

    ``wrapped`` has the wrapped keys that are to open it. A secret that cannot be read is left out, unless it is a
    store's.
    """
    content = RecoveryFile(
        system=settings.system.name,
        stores=tuple(_access(settings, store) for store in stores_on_sheet(settings)),
        tables=storable_tables(text_file.read_text(config), settings, secrets_of(settings)),
        secrets={name: value for name, value in _secrets(settings) if value is not None},
        owners=_owners(settings),
    )
    file = settings.folder / local_files.recovery_file(settings.system.name)
    text = to_text(content, keyring, wrapped, clock.now(), nonce_from(clock.new_id()))
    try:
        draft = f".{file.name}.{os.getpid()}"
        replace_file(file, text, owner=owner_of(config), requires_owner=False, draft_name=draft)
        record_kept(settings, content, keyring)
    except OSError as error:
        reason = (error.strerror or "unknown reason").lower()
        raise BadInput(
            f"cannot write {file}: {reason}", hint="run as the folder's owner: threefold keys sheet"
        ) from None
    return file


def _access(settings: Settings, store: Store) -> StoreEntry:
    """Read what opens a store. A disk gets a new key from the machine that serves it. Raises BadInput, Refused."""
    if disk := disk_of(settings, store):
        return StoreEntry({"name": store.name, "folder": str(disk.resolve())})
    login = dict.fromkeys(store.references, "")
    if not lacks_credentials(settings, store):
        login = {key: settings.secret(reference) for key, reference in store.references.items()}
    table = store.model_dump(mode="json", exclude_defaults=True, exclude={"replaces", "ca_file"})
    return StoreEntry(table, login, trusted_for(settings, store))


def _secrets(settings: Settings) -> Iterator[tuple[str, str | None]]:
    """Yield each key that a recovery would ask for again, with its secret; None if that cannot be read.

    The database role's password is not among them, because the role gets a new one.
    """
    tables = settings.model_dump(mode="json", exclude_unset=True, exclude={"system", "keys", "store"})
    tables["files"] = dict(enumerate(tables.get("files", ())))
    for path, value in leaves_of((), tables):
        if not isinstance(value, str):
            continue
        try:
            if value.startswith(REFERENCE_PREFIXES):
                yield dotted(path), settings.secret(value)
            elif path[-1] in FILE_KEYS:
                yield dotted(path), text_file.read_text(settings.path(Path(value)))
            elif path[0] == "alerts" and "://" in value:
                yield dotted(path), value
        except ThreefoldError:
            yield dotted(path), None


def _owners(settings: Settings) -> tuple[str, ...]:
    """Name the users that own the sets of files on this machine, without root."""
    names = set()
    for files in settings.files:
        with suppress(OSError, KeyError):  # a bucket, a path on another host, or a number without a name
            names.add(settings.path(Path(files.path)).owner())
    return tuple(sorted(names - {"root"}))


def file_changes(settings: Settings, keyring: Keyring) -> list[str] | None:
    """Name what the user's recovery file has wrong. What cannot be read now counts as unchanged.

    Returns None if this folder has no record of a file.
    """
    recorded = _read_record(settings)
    if recorded is None:
        return None
    stores = stores_on_sheet(settings)
    now = {_OPENER: "", _STORES: " ".join(sorted(each.name for each in stores))}
    for store in stores:
        with suppress(ThreefoldError):
            now |= _of_store(_access(settings, store))
    changed = [name for name, digest in _digests(now, keyring).items() if recorded.get(name, digest) != digest]
    secrets = {name: value for name, value in _secrets(settings) if value is not None and not name.endswith(_RENEWED)}
    others = [name for name, digest in _digests(secrets, keyring).items() if recorded.get(name) != digest]
    return list(dict.fromkeys([*changed, *(_ALERTS if name.startswith("alerts.") else name for name in others)]))


def record_kept(settings: Settings, content: RecoveryFile, keyring: Keyring) -> None:
    """Record that the user keeps a file with this content. Raises OSError."""
    essentials = {_OPENER: "", _STORES: " ".join(sorted(each.table["name"] for each in content.stores))}
    for store in content.stores:
        essentials |= _of_store(store)
    _write_record(settings, _digests(essentials | content.secrets, keyring))


def is_lock_out_unfinished(settings: Settings) -> bool:
    """Tell whether `keys rotate --passphrase` has begun, and has not written its recovery file."""
    return _LOCK_OUT in (_read_record(settings) or {})


def record_new_opener(settings: Settings, *, locks_out: bool = False) -> bool:
    """Record that the passphrase or the shares have changed. Returns whether a recovery file is outdated by that."""
    recorded = _read_record(settings)
    if recorded is not None:
        with suppress(OSError):
            _write_record(settings, recorded | {_OPENER: "changed"} | ({_LOCK_OUT: "begun"} if locks_out else {}))
    return recorded is not None


def _of_store(access: StoreEntry) -> dict[str, str]:
    """Return the essentials of one store, by the words for them."""
    table = access.table
    name = table["name"]
    address = [table.get(key) for key in ("url", "endpoint", "region", "allow_http", "folder")]
    found = {
        f"the address of {name}": json.dumps(address),
        f"the host key of {name}": fingerprints_of(table.get("host_key", "")),
        f"the certificate authority of {name}": access.certificate,
    }
    if not access.login or any(access.login.values()):  # a key that this folder lacks is unknown
        found[f"the key of {name}"] = json.dumps([access.login.get(key) for key in sorted(SECRET_FILES)])
    return found


def _digests(values: dict[str, str], keyring: Keyring) -> dict[str, str]:
    """Replace each value by a digest. The first master key makes it, because every later keyring has that one."""
    hmac = Hmac(keyring.subkey("record of the recovery file", keyring.founding))
    return {name: hmac.digest(os.fsencode(value)).hex()[:_DIGEST_DIGITS] for name, value in values.items()}


def _read_record(settings: Settings) -> dict[str, str] | None:
    with suppress(OSError, ValueError):
        found = json.loads(_record_file(settings).read_bytes())
        if isinstance(found, dict):
            return found
    return None


def _write_record(settings: Settings, digests: dict[str, str]) -> None:
    file = _record_file(settings)
    replace_file(file, json.dumps(digests, indent=1), mode=READABLE, draft_name=f"{file.name}.{os.getpid()}")


def _record_file(settings: Settings) -> Path:
    return settings.folder / local_files.recovery_file_record(settings.system.name)
