"""Describes the settings and keys that a service reads only at its start, so that a later change can be noticed."""

from __future__ import annotations

import hmac
from collections.abc import Mapping
from typing import Final

from threefold.kernel.crypto.keys import Keyring
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import Store
from threefold.storage.stores.sftp.host_keys import fingerprints_of

FOLDER: Final = "folder"
MASTER_KEY: Final = "the master key"  # every service follows it, and `keys rotate` waits for that
_NORMALISED: Final = ", normalised"
# The sections of each role, besides [system] and the stores. A role that is absent follows the file by itself.
_SECTIONS: Final = {
    "protect": ("recovery", "failover", "snapshot", "locks", "alerts", "catch_up", "source"),
    "sentinel": ("recovery", "failover", "alerts"),
    "watch": ("records", "alerts"),
}


def fingerprints(role: str, settings: Settings, keyring: Keyring) -> dict[str, str]:
    """Return a keyed digest of each part that this role uses, under the name by which a message calls the part."""
    keys = {MASTER_KEY: _digest(f"{keyring.key_id} {keyring.newest}", keyring)}
    if role not in _SECTIONS:
        return keys
    used = {f"[{name}]": repr(getattr(settings, name)) for name in _SECTIONS[role]}
    # Earlier releases compare the table as it is written.
    used |= {f"store {each.name}": repr(each.model_copy(update={"replaces": None})) for each in settings.store}
    with_host_key = (each for each in settings.store if each.host_key)
    used |= {f"store {each.name}{_NORMALISED}": repr(comparable(each, "replaces")) for each in with_host_key}
    used["[alerts]"] += settings.alerts.phone or ""  # not in the repr, so the digests of earlier releases stay equal
    used["[system]"] = repr(settings.system.model_copy(update={"accept": ()}))
    used[FOLDER] = str(settings.folder)
    return keys | {name: _digest(text, keyring) for name, text in used.items()}


def _digest(text: str, keyring: Keyring) -> str:
    key = keyring.subkey("settings in use", keyring.founding)
    return hmac.digest(key, text.encode(errors="replace"), "sha256")[:6].hex()


def changed_parts(used: Mapping[str, str], present: Mapping[str, str]) -> list[str]:
    """Name the parts in which two results of `fingerprints` differ. Another notation of a host key is no change."""
    equal = {name.removesuffix(_NORMALISED) for name, digest in present.items() if used.get(name) == digest}
    return [name for name in present if name not in {*equal, FOLDER, MASTER_KEY} and not name.endswith(_NORMALISED)]


def comparable(store: Store, *ignored: str) -> Store:
    """Return a store's table in a form that is equal for equal stores. The ``ignored`` keys become None."""
    return store.model_copy(update={"host_key": fingerprints_of(store.host_key), **dict.fromkeys(ignored)})
