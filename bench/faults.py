"""Measures commits while one of the three stores fails, compared with three healthy stores.

One DRaaS server runs during all measurements. The healthy measurements use no relay, which would take processor time.
Each fault starts only when the store is complete and votes again.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from statistics import median
from typing import Any, Final

from bench.commit import Run, measure, middle
from bench.network import Host, missing_requirement, relay, separate_host
from bench.rig import Rig
from threefold.host.init.create import free_ports

_VICTIM: Final = "S3"
CLIENTS: Final = 8
WORDS: Final = {
    "slow": "one 300 ms away (there and back)",
    "stopped": "one stopped (SIGSTOP)",
    "black_hole": "one accepts connections and does not respond",
    "cut_off": "packets to one are lost",
    "refusing": "one responds with 503 immediately",
}


def compare(
    rig: Rig, rounds: int, seconds: float, say: Callable[[str], None], only: tuple[str, ...] = ()
) -> dict[str, Any]:
    """Measure each fault directly after a healthy run. The ratio is the median of these pairs."""
    wanted = [name for name in WORDS if name in only or not only]
    if "cut_off" in wanted and (why := missing_requirement()):
        say(f"lost packets are not measured: {why}")
        wanted.remove("cut_off")
    healthy: list[Run] = []
    runs: dict[str, list[Run]] = {name: [] for name in wanted}
    ratios: dict[str, list[float]] = {name: [] for name in wanted}
    rig.stop(_VICTIM)
    with separate_host() as host:
        port = int(rig.address(_VICTIM).rpartition(":")[2])
        address = f"{host.address}:{port}"
        rig.start_store(_VICTIM, address, host.inside)
        with rig.with_addresses({_VICTIM: address}), rig.ours():
            for number in range(rounds):
                for fault in wanted:
                    rig.until(lambda: _stores_caught_up(rig), f"{_VICTIM} is filled in", within=300)
                    healthy.append(measure(rig, CLIENTS, seconds))
                    with _fault(rig, host, port, fault):
                        runs[fault].append(measure(rig, CLIENTS, seconds))
                    ratios[fault].append(runs[fault][-1].tps / healthy[-1].tps)
                    say(f"round {number + 1}, {WORDS[fault]}: {ratios[fault][-1]:.2f} of healthy")
        rig.stop(_VICTIM)
    rig.start_store(_VICTIM)
    found = {name: {**middle(of), "of_healthy": round(median(ratios[name]), 3)} for name, of in runs.items()}
    return {"healthy": middle(healthy), **found}


def _fault(rig: Rig, host: Host, port: int, fault: str) -> AbstractContextManager[None]:
    match fault:
        case "stopped":
            return _stopped(rig)
        case "cut_off":
            return _cut_off(host)
        case "slow":
            return _via_relay(rig, host, port, delay=0.15)
        case "black_hole":
            return _via_relay(rig, host, port, hole=True)
        case _:
            return _via_relay(rig, host, port, answer=503)


@contextmanager
def _stopped(rig: Rig) -> Iterator[None]:
    victim = rig.processes[_VICTIM].pid
    os.kill(victim, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(victim, signal.SIGCONT)


@contextmanager
def _cut_off(host: Host) -> Iterator[None]:
    host.set_link(plugged=False)
    try:
        yield
    finally:
        host.set_link(plugged=True)


@contextmanager
def _via_relay(rig: Rig, host: Host, port: int, **how: Any) -> Iterator[None]:
    """Move the store to another port, and run the relay on its usual port."""
    (moved,) = free_ports(1)
    rig.stop(_VICTIM)
    rig.start_store(_VICTIM, f"{host.address}:{moved}", host.inside)
    try:
        with relay(rig, [(port, moved)], host, **how):
            yield
    finally:
        rig.stop(_VICTIM)
        rig.start_store(_VICTIM, f"{host.address}:{port}", host.inside)


def _stores_caught_up(rig: Rig) -> bool:
    time.sleep(1)
    stores = rig.json("status")["leader"]["stores"]
    return all(
        store["state"] == "voting" and not store["missing"] and store["waiting_bytes"] < 1 << 20 for store in stores
    )
