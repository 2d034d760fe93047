"""Request and byte counts of a store, collected by observed.py. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from threefold.storage.stores.health import StoreOperation


@dataclass(frozen=True, slots=True)
class Traffic:
    """The requests to one store for one operation and purpose. The purpose is the first part of the keys."""

    store: str
    operation: StoreOperation
    purpose: str
    requests: int
    unknown: int  # requests without a definite answer
    bytes_out: int  # to the store
    bytes_in: int
    large_bytes: int = 0  # bytes of large transfers, included above; they show the network bandwidth
    large_seconds: float = 0.0  # duration of these transfers
