"""The name by which a drill and a recovery of the same system find each other on a machine."""

from __future__ import annotations

from threefold.protect.components import Components


def system_id(parts: Components) -> str:
    """Return a short id that identifies the system on this machine, derived from its name and its stores.

    The id is keyed, so that other users of the machine cannot occupy it in advance.
    """
    places = sorted(f"{store.endpoint} {store.url}" for store in parts.settings.store if store.name in parts.stores)
    return parts.keyring.subkey(f"machine {parts.settings.system.name} {places}", parts.keyring.founding)[:5].hex()
