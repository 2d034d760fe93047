"""Simulates the network between the DRaaS server and a store: starts the relay, and, as root, a separate host.

The separate host is a network namespace behind a pair of veth devices. When its device is down, packets to it are lost,
as if the site had failed.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from tests.system.scenarios.netns import Namespace, ip, remove_stale

from bench.rig import Rig

_OURS, _THEIRS = "10.79.0.1", "10.79.0.2"
_DEVICE: Final = "wire0"
_ROOT = Path(__file__).parents[1]


class Relay:
    """Runs `bench.relay` as the process "relay" of the rig, so that its processor time is counted too."""

    def __init__(self, rig: Rig, pairs: Sequence[tuple[int, int]], host: Host | None = None) -> None:
        inside = host.inside if host else ()
        at = ("--host", host.address) if host else ()
        ports = (f"{listen}:{target}" for listen, target in pairs)
        with (rig.base / "relay.log").open("ab") as log:
            self._process = subprocess.Popen(
                [*inside, sys.executable, "-m", "bench.relay", *at, *ports],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                cwd=_ROOT,
                start_new_session=True,
            )
        rig.processes["relay"] = self._process
        self._answer()

    def configure(self, **what: Any) -> None:
        """Change the relay's settings. Returns when they are in effect."""
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(what).encode() + b"\n")
        self._process.stdin.flush()
        self._answer()

    def _answer(self) -> None:
        assert self._process.stdout is not None
        if not self._process.stdout.readline():
            raise RuntimeError("the relay ended; see relay.log")


@contextmanager
def relay(rig: Rig, pairs: Sequence[tuple[int, int]], host: Host | None = None, **how: Any) -> Iterator[Relay]:
    """Run a relay. ``pairs``: the port that it listens on, and the port that it forwards to."""
    process = Relay(rig, pairs, host)
    try:
        process.configure(**how)
        yield process
    finally:
        rig.stop("relay", hard=True)


@dataclass(frozen=True, slots=True)
class Host:
    """The host of a store. ``inside``: the prefix that runs a command there; () is this machine."""

    address: str = "127.0.0.1"
    inside: Sequence[str] = ()
    namespace: str = ""

    def set_link(self, *, plugged: bool) -> None:
        ip("-n", self.namespace, "link", "set", _DEVICE, "up" if plugged else "down")


@contextmanager
def separate_host() -> Iterator[Host]:
    """A host in its own network namespace, or this machine if namespaces cannot be created."""
    if missing_requirement():
        yield Host()
        return
    remove_stale()
    space = Namespace("bench")
    try:
        here = f"tfb{os.getpid()}"
        ip("link", "add", here, "type", "veth", "peer", "name", _DEVICE, "netns", space.name)
        ip("address", "add", f"{_OURS}/30", "dev", here)
        ip("-n", space.name, "address", "add", f"{_THEIRS}/30", "dev", _DEVICE)
        ip("link", "set", here, "up")
        ip("-n", space.name, "link", "set", _DEVICE, "up")
        # A permanent ARP entry: otherwise a failed ARP request returns an error instead of losing the packets.
        hardware = _mac_address("-n", space.name, "link", "show", _DEVICE)
        ip("neighbour", "replace", _THEIRS, "lladdr", hardware, "dev", here, "nud", "permanent")
        yield Host(_THEIRS, ("ip", "netns", "exec", space.name), space.name)
    finally:
        space.close()


def missing_requirement() -> str:
    """Why no network namespace can be created, or "" if one can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    probe = f"tfp{os.getpid()}"
    with suppress(OSError):
        made = subprocess.run(["ip", "link", "add", probe, "type", "veth"], capture_output=True, text=True, check=False)
        if made.returncode:
            return made.stderr.strip()
        subprocess.run(["ip", "link", "delete", probe], check=True)
        return ""
    return "network namespaces need `ip` from iproute2"


def _mac_address(*arguments: str) -> str:
    shown = subprocess.run(["ip", "-j", *arguments], capture_output=True, text=True, check=True)
    return str(json.loads(shown.stdout)[0]["address"])
