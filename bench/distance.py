"""Measures commits with a round trip of 20 ms to every store, compared with pg_receivewal at the same distance.

Three `pg_receivewal --synchronous` with ANY 2 connect to the primary through the relay. The DRaaS server runs next to
the primary and connects to its stores through the relay. The table shows the relay's processor time, because it affects
both variants.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Final

from bench.commit import Run, measure, middle
from bench.network import relay
from bench.rig import RECEIVERS, STORES, Rig
from threefold.host.init.create import free_ports

ROUND_TRIP_S: Final = 0.02
CLIENTS: Final = (1, 8, 32, 128)


def compare(
    rig: Rig, clients: int, rounds: int, seconds: float, only: Sequence[str] = (), round_trip: float = ROUND_TRIP_S
) -> dict[str, Any]:
    """Measure both variants alternately, ``rounds`` times, and return the medians."""
    runs: dict[str, list[Run]] = {name: [] for name in ("receivers", "ours") if not only or name in only}
    for _ in range(rounds):
        for name, of in runs.items():
            with far(rig, name, round_trip / 2):
                measure(rig, clients, 1)
                of.append(measure(rig, clients, seconds))
    return {name: middle(of) for name, of in runs.items()}


def far(rig: Rig, name: str, delay: float) -> AbstractContextManager[None]:
    """Run a variant: "receivers", "ours", or "narrow", which is ours with a window of eight slots."""
    return _receivers(rig, delay) if name == "receivers" else _ours(rig, delay, narrow=name == "narrow")


@contextmanager
def _receivers(rig: Rig, delay: float) -> Iterator[None]:
    ports = free_ports(len(RECEIVERS))
    with relay(rig, [(port, rig.home.primary_port) for port in ports], delay=delay), rig.receivers(ports=ports):
        yield


@contextmanager
def _ours(rig: Rig, delay: float, *, narrow: bool) -> Iterator[None]:
    with distant_stores(rig, delay), rig.ours(narrow=narrow):
        yield


@contextmanager
def distant_stores(rig: Rig, delay: float, rate: float = 0) -> Iterator[dict[str, int]]:
    """Processes that start within this context reach the stores through the relay. ``rate``: bytes a second.

    Yields the relay's port for each store.
    """
    ports = dict(zip(STORES, free_ports(len(STORES)), strict=True))
    pairs = [(port, int(rig.address(name).rpartition(":")[2])) for name, port in ports.items()]
    with (
        relay(rig, pairs, delay=delay, rate=rate),
        rig.with_addresses({name: f"127.0.0.1:{port}" for name, port in ports.items()}),
    ):
        yield ports
