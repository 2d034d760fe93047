"""Decides which stores are at the primary's site, also where the settings do not say. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from threefold.kernel.network.loopback import is_private
from threefold.settings.sections.store import Store


def has_private_address(store: Store) -> bool:
    """Return whether the store's server is this machine, or one in a private network."""
    if store.endpoint is None and store.url.startswith(("s3:", "gs:", "az:")):
        return False  # the url names a bucket, and no host
    return is_private(store.endpoint or store.url)


def places_of(stores: Sequence[Store]) -> dict[str, bool | None]:
    """Return for each store whether it would be lost with the primary's site, or None if that is unknown.

    Without ``at_site``, a private address counts as at the site, such as that of a NAS beside two rented stores. If all
    addresses are private, as in a VPN, they show nothing.
    """
    addresses_differ = not all(map(has_private_address, stores))

    def place(store: Store) -> bool | None:
        if store.is_at_site is None and addresses_differ and has_private_address(store):
            return True
        return store.is_at_site

    return {store.name: place(store) for store in stores}
