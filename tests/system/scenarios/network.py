"""The hosts of the scenarios and the links between them.

Example:

    with Network() as net:
        net.links("primary", "recovery", cut=True)  # one_way=True: only from the first to the second
        net.repair_links()
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterable, Mapping
from types import TracebackType
from typing import Any, Self

from tests.support import ROOT
from tests.system.scenarios.netns import Namespace, remove_stale

HOSTS = ("primary", "recovery", "s1", "s2", "s3", "third", "observer")
STORES = ("s1", "s2", "s3")
ADDRESS = {host: f"10.77.0.{number}" for number, host in enumerate(HOSTS, 1)}


class Network:
    """The hosts and the links between them. Faults never affect the links of the observer."""

    def __init__(self, addresses: Mapping[str, str] = ADDRESS) -> None:
        """``addresses``: of each host, in 10.0.0.0/8."""
        remove_stale()
        self.namespaces: dict[str, Namespace] = {}
        try:
            self.namespaces = {host: Namespace(host) for host in addresses}
            hosts = [f"{space.name}={host}={addresses[host]}" for host, space in self.namespaces.items()]
            self._forwarder = subprocess.Popen(
                [sys.executable, "-m", "tests.system.scenarios.packet_forwarder", *hosts],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                cwd=ROOT,
                start_new_session=True,
            )
            self._answer()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def links(
        self, here: str | Iterable[str], there: str | Iterable[str], *, one_way: bool = False, **how: Any
    ) -> None:
        """Sets the links between two groups of hosts and waits until they apply. Omitted faults are removed."""
        pairs = [(a, b) for a in _hosts(here) for b in _hosts(there) if a != b]
        if not one_way:
            pairs += [(b, a) for a, b in pairs]
        self._send({"links": pairs, **how})

    def isolate(self, host: str, **how: Any) -> None:
        """Changes the links between a host and all others except the observer."""
        self.links(host, self.namespaces.keys() - {"observer"}, **(how or {"cut": True}))

    def repair_links(self) -> None:
        """Removes the faults of all links."""
        self._send({"links": [(a, b) for a in self.namespaces for b in self.namespaces if a != b]})

    def allow_only(self, connections: Iterable[tuple[str, str, int]]) -> None:
        """A firewall that drops all new TCP connections but these: from a host, to a host, to a port."""
        self._send({"allow": list(connections)})

    def blocked(self) -> set[tuple[str, str, int]]:
        """Returns the connections that the firewall has dropped. Port 0 stands for other protocols than TCP."""
        return {(here, there, port) for here, there, port in self._send({"blocked": True})["blocked"]}

    def carried(self) -> dict[str, tuple[int, int]]:
        """Returns the packets carried and dropped by each direction (``a>b``)."""
        return {link: (carried, dropped) for link, (carried, dropped) in self._send({"stats": True}).items()}

    def close(self) -> None:
        for space in self.namespaces.values():
            space.close()
        if hasattr(self, "_forwarder"):
            self._forwarder.kill()
            self._forwarder.communicate()
            del self._forwarder

    def _send(self, what: dict[str, Any]) -> dict[str, Any]:
        assert self._forwarder.stdin is not None
        self._forwarder.stdin.write(json.dumps(what).encode() + b"\n")
        self._forwarder.stdin.flush()
        return self._answer()

    def _answer(self) -> dict[str, Any]:
        assert self._forwarder.stdout is not None
        line = self._forwarder.stdout.readline()
        if not line:
            raise AssertionError("the packet forwarder has ended; its error is above")
        answer: dict[str, Any] = json.loads(line)
        return answer


def others(host: str) -> list[str]:
    """Returns all hosts except this one and the observer."""
    return [each for each in HOSTS if each not in {host, "observer"}]


def _hosts(given: str | Iterable[str]) -> list[str]:
    return [given] if isinstance(given, str) else list(given)
