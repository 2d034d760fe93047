"""What the monitoring needs to read and write the stores."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.store import ObjectStore


@dataclass(frozen=True, slots=True)
class StoreAccess:
    """The open stores of a system."""

    stores: Mapping[str, ObjectStore]
    keyring: Keyring
    health: HealthBook
    clock: Clock
