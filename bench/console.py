"""`python -m bench.console`: how soon the console shows one system and the list of many, while a store is silent.

The silent store is suspended: it accepts connections and never answers. Each first view is that of a new console. A
client asks for the live parts as often as a browser does. Requests are counted by the stores, less those of the idle
systems.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final
from urllib.request import ProxyHandler, build_opener

import psutil

from bench.fleet import Fleet, fleet
from bench.machine import machine
from bench.rig import cpu_of
from bench.systems import SETTLE_S, Figures, store_requests

_POLL_S: Final = 1.5  # as console.js
_MAX_FILL_S: Final = 120.0
_UNMEASURED: Final = '<span class="pill">Measuring</span>'
_CLAIMS: Final = (">Protected<", ">Degraded<")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.console", description="Measure the console's first pages.")
    parser.add_argument("--systems", type=int, default=100, help="default: 100")
    parser.add_argument("--seconds", type=float, default=30, help="length of each measurement; default: 30")
    parser.add_argument("--json", action="store_true", help="print only one JSON object to stdout")
    options = parser.parse_args()
    described = machine()
    with tempfile.TemporaryDirectory() as targets:
        os.environ["THREEFOLD_METRICS_TARGETS"] = targets
        with fleet() as systems:
            measurement = _Measurement(systems, Path(targets), options.seconds)
            found = measurement.one() | measurement.many(options.systems)
    if options.json:
        print(json.dumps({"machine": described, "figures": found}))
    else:
        print("| figure | value |\n|---|--:|", *(f"| {name} | {each:.2f} |" for name, each in found.items()), sep="\n")


class _Measurement:
    def __init__(self, systems: Fleet, targets: Path, seconds: float) -> None:
        self._fleet, self._rig = systems, systems.rig
        self._targets, self._seconds = targets, seconds

    def one(self) -> Figures:
        self._protect(1)
        with self._console("--system", "crm-001") as link:
            overview = f"{link}/s/crm-001"
            _get(overview)
            found = self._cost("overview", lambda: _get(f"{overview}/state") + _get(f"{overview}/overview"))
        with self._silent_store(), self._console("--system", "crm-001") as link:
            for title in ("overview, first view", "overview, later view"):
                found |= _until_measured(title, f"{link}/s/crm-001", f"{link}/s/crm-001/overview", "<h2>Measuring")
                time.sleep(2 * _POLL_S)
        return found

    def many(self, number: int) -> Figures:
        self._protect(number)
        with self._console("--all") as link:
            _until_measured("", f"{link}/", f"{link}/systems", _UNMEASURED)
            found = self._cost("list", lambda: _get(f"{link}/systems"))
        with self._silent_store(), self._console("--all") as link:
            for title in ("list, first view", "list, later view"):
                found |= _until_measured(title, f"{link}/", f"{link}/systems", _UNMEASURED)
                time.sleep(2 * _POLL_S)
            rows = [sum(map(page.count, _CLAIMS)) for page in self._view(lambda: _get(f"{link}/systems"))]
        return found | {"list, while viewed: rows that are protected or degraded, median": statistics.median(rows)}

    def _protect(self, number: int) -> None:
        if "protect" in self._rig.processes:
            self._rig.stop("protect")
        before = set(self._fleet.servers)
        self._fleet.grow_to(number)
        self._fleet.start("protect", "protect", "--all")
        self._fleet.until_streaming()
        for name in self._fleet.servers.keys() - before:
            command = self._rig.threefold("snapshot", "--system", name)
            subprocess.run(command, env=os.environ | self._fleet.environment, check=True, capture_output=True)
        time.sleep(SETTLE_S)

    @contextmanager
    def _console(self, *options: str) -> Iterator[str]:
        log = self._rig.base / "console.log"
        log.write_text("")
        self._fleet.start("console", "console", "--json", "--listen", "127.0.0.1:0", *options)
        try:
            self._rig.until(lambda: "operator_link" in log.read_text(), "console")
            yield json.loads(next(each for each in log.read_text().splitlines() if "_link" in each))["operator_link"]
        finally:
            self._rig.stop("console")

    @contextmanager
    def _silent_store(self) -> Iterator[None]:
        self._rig.processes["S3"].send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._rig.processes["S3"].send_signal(signal.SIGCONT)

    def _cost(self, title: str, ask: Callable[[], str]) -> Figures:
        console, began = psutil.Process(self._rig.processes["console"].pid), time.monotonic()
        before, used = store_requests(self._targets), cpu_of(console)
        self._view(ask)
        took, between = time.monotonic() - began, store_requests(self._targets)
        core = (cpu_of(console) - used) / took
        time.sleep(took)
        requests = (between - before) - (store_requests(self._targets) - between)
        each_minute = 60 * requests / took / len(self._fleet.servers)
        return {f"{title}: requests a minute for each system": each_minute, f"{title}: % of a core": 100 * core}

    def _view(self, ask: Callable[[], str]) -> list[str]:
        pages, end = [], time.monotonic() + self._seconds
        while (began := time.monotonic()) < end:
            pages.append(ask())
            _until_next_poll(began)
        return pages


def _until_measured(title: str, url: str, live_url: str, unmeasured: str) -> Figures:
    """The time until the page appears, and until each system has had its state."""
    began = time.monotonic()
    page = _get(url)
    appeared, lacking = time.monotonic() - began, _rows_with(page, unmeasured)
    found = {f"{title}: appears, s": appeared, f"{title}: systems without a state then": len(lacking)}
    asked = began
    while lacking and time.monotonic() - began < _MAX_FILL_S:
        _until_next_poll(asked)
        asked = time.monotonic()
        lacking &= _rows_with(_get(live_url), unmeasured)
    return found | {f"{title}: each state has appeared, s": time.monotonic() - began}


def _rows_with(page: str, text: str) -> set[str]:
    return {row.partition("<bdi>")[2].partition("<")[0] for row in page.split("<tr>") if text in row}


def _until_next_poll(asked: float) -> None:
    time.sleep(max(asked + _POLL_S - time.monotonic(), 0.2))


def _get(url: str) -> str:
    with build_opener(ProxyHandler({})).open(url, timeout=60) as response:
        text: str = response.read().decode()
        return text


if __name__ == "__main__":
    main()
