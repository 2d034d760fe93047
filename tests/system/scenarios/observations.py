"""The observations that observer.py has recorded: states, verdicts, switches, and when each was first seen."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.sites.protect_process import Process


@dataclass(slots=True)
class Observations:
    """Reads the file of the observer while it grows."""

    file: Path
    process: Process | None = None
    lines: list[dict[str, Any]] = field(default_factory=list)
    _at: int = 0

    def read_lines(self) -> list[dict[str, Any]]:
        """Returns all lines so far."""
        if self.file.exists():
            with self.file.open("rb") as file:
                file.seek(self._at)
                data = file.read()
            whole = data[: data.rfind(b"\n") + 1]
            self._at += len(whole)
            self.lines += [json.loads(line) for line in whole.splitlines()]
        return self.lines

    def beacon(self, key: str) -> dict[str, Any]:
        """Returns the newest beacon with that key, or an empty one."""
        return next((line["beacons"][key] for line in reversed(self.read_lines()) if key in line["beacons"]), {})

    def state(self, site: str) -> str:
        """Returns the state of the site's agent."""
        return str(self.beacon(f"beacons/agent-{site}").get("state", ""))

    def standby_ready(self, site: str) -> bool:
        """Whether the site's standby can take over now and its agent runs. (The beacon may be from an earlier run.)"""
        agent = self.beacon(f"beacons/agent-{site}")
        return agent.get("role") == "standby" and bool(agent.get("copy_ready")) and agent.get("state") == "protected"

    def switches(self) -> list[dict[str, Any]]:
        """Returns the newest list of switches that two stores agree on."""
        return next((line["switches"] for line in reversed(self.read_lines()) if line["switches"] is not None), [])

    def when_ordered(self, number: int) -> float:
        """Returns when that switch was first seen, as CLOCK_MONOTONIC."""
        return next(
            line["at"] for line in self.read_lines() if any(s["number"] == number for s in line["switches"] or [])
        )

    def step(self, number: int, kind: str) -> dict[str, Any] | None:
        for switch in self.switches():
            if switch["number"] == number:
                return next((step for step in switch["steps"] if step["kind"] == kind), None)
        return None

    def first(self, key: str, name: str, since: float) -> dict[Any, float]:
        """Returns each value of a field, and when it was first seen."""
        found: dict[Any, float] = {}
        for line in self.read_lines():
            value = line["beacons"].get(key, {}).get(name)
            if line["at"] >= since and value is not None:
                found.setdefault(value if isinstance(value, str | int) else json.dumps(value), line["at"])
        return found

    def verdicts(self, site: str = "recovery", since: float = 0.0) -> dict[str, float]:
        """Returns each kind of verdict of the site's agent, and when it was first seen."""
        return self.first(f"beacons/agent-{site}", "verdict", since)

    def summary(self) -> str:
        """Returns all changes as text."""
        return "\n".join(self._changes())

    def _changes(self) -> Iterator[str]:
        before: dict[str, str] = {}
        for line in self.read_lines():
            now = {key: _main_fields(beacon) for key, beacon in line["beacons"].items()}
            now["switches"] = json.dumps(
                [[switch["to"], *(step["kind"] for step in switch["steps"])] for switch in line["switches"] or []]
            )
            for key, main_fields in now.items():
                if before.get(key) != main_fields:
                    yield f"{line['at']:.1f} {key}: {main_fields}"
            before.update(now)


_OF_AGENT = ("state", "role", "verdict", "give_up", "action", "copy_ready", "copy_why", "active", "step")
_OF_SITE = ("host", "process", "sql", "write", "condition", "waits", "timeline")
_OF_LEADER = ("epoch", "host", "state", "reason", "timeline", "site", "durability")


def _main_fields(beacon: dict[str, Any]) -> str:
    """Returns the content of a beacon without the fields that change all the time."""
    if "role" in beacon:
        lacks = [each["what"] for each in beacon["deficiency"].get("lacks", [])]
        return json.dumps([*(beacon[name] for name in _OF_AGENT), lacks])
    if "sites" in beacon:
        sites = {site: " ".join(str(seen[name]) for name in _OF_SITE) for site, seen in beacon["sites"].items()}
        return json.dumps([sites, beacon["draas"]["seen"], *beacon["stores"].values()])
    return json.dumps([beacon.get(name) for name in _OF_LEADER])
