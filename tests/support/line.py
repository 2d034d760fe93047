"""An office's line to servers on this machine, with a rate, a router's queue and lost packets. Needs root.

    with office_line() as line:
        line.up.shape(5, queue_s=2, loss=0.01)
        ...  # connect to line.address instead of 127.0.0.1, with the same port
        line.up.sent_bytes()

All connections to ``line.address`` share the line. They pass through a router in a network namespace, which sends them
back to 127.0.0.1, so neither clients nor servers move. A queue on the sender's own device would not do: Linux limits
what each connection may have in it, and tells the sender about each dropped packet.
"""

from __future__ import annotations

import itertools
import json
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path

from tests.system.scenarios import netns
from tests.system.scenarios.netns import Namespace, ip

_PACKET_BYTES = 1514
_BURST_S = 0.005
_LINKS = IPv4Address("198.18.0.0")  # reserved for benchmarks
_ADDRESSES = IPv4Address("127.79.0.0")
_MAX_LINKS = 2**14
_numbers = itertools.count()


@dataclass(frozen=True)
class Direction:
    """One direction of the line. It has no limit until it is shaped."""

    router: str
    entry: str  # the router's devices
    exit: str

    def shape(self, mbit: float, *, queue_s: float = 0.2, loss: float = 0.0) -> None:
        """Sets the rate, the longest wait in the queue, and the share of lost packets. Connections stay open."""
        rate = mbit * 1e6 / 8
        burst = max(rate * _BURST_S, 2 * _PACKET_BYTES)
        bucket = f"tbf rate {rate:.0f}bps burst {burst:.0f} limit {burst + rate * queue_s:.0f}"
        _run(self.router, f"tc qdisc replace dev {self.exit} root {bucket}")
        _run(self.router, f"iptables -F {self.exit}")
        if loss:
            _run(self.router, f"iptables -A {self.exit} -m statistic --mode random --probability {loss} -j DROP")

    def sent_bytes(self) -> int:
        """Returns the bytes that have crossed the line, with the packets' headers, which add about 4.6 %."""
        return self._bytes(self.exit, "tx")

    def offered_bytes(self) -> int:
        """Returns the bytes that have reached the router, also those that it has dropped."""
        return self._bytes(self.entry, "rx")

    def _bytes(self, device: str, way: str) -> int:
        (link,) = json.loads(_run(self.router, f"ip -j -s link show {device}"))
        return int(link["stats64"][way]["bytes"])


@dataclass(frozen=True)
class Line:
    """Created by `office_line`."""

    address: str  # a loopback address, so plain HTTP is allowed
    router: str
    up: Direction  # from the clients to the servers
    down: Direction

    def through(self, text: str) -> str:
        """Returns an endpoint, or settings, in which the HTTP and SFTP URLs lead through the line."""
        for before in ("://", "@"):
            text = text.replace(f"{before}127.0.0.1:", f"{before}{self.address}:")
        return text

    def limit(self, port: int, action: str = "REJECT") -> None:
        """Adds the rules of `ufw limit`, as ufw 0.36 writes them in backend_iptables.py. Its action is REJECT."""
        new = f"-i near -p tcp --dport {port} -m conntrack --ctstate NEW -m recent --name port{port}"
        _run(self.router, f"iptables -A FORWARD {new} --set")
        _run(self.router, f"iptables -A FORWARD {new} --update --seconds 30 --hitcount 6 -j {action}")

    def set_banned(self, port: int, *, banned: bool = True) -> None:
        """Refuses all connections to ``port``, as fail2ban does, or ends that."""
        _run(self.router, f"iptables {'-I' if banned else '-D'} FORWARD -i near -p tcp --dport {port} -j REJECT")

    def set_silent(self, port: int, *, silent: bool = True) -> None:
        """Loses all packets from the server on ``port``, as if its machine had failed, or ends that."""
        _run(self.router, f"iptables {'-I' if silent else '-D'} FORWARD -i far -p tcp --sport {port} -j DROP")


def missing_requirement() -> str:
    """Returns why this machine cannot make a line, or "" if it can."""
    if reason := netns.missing_requirement():
        return reason
    return "" if shutil.which("iptables") else "a shaped line needs iptables"


@contextmanager
def office_line(congestion: str = "cubic") -> Iterator[Line]:
    """Makes a line. ``congestion``: TCP's congestion control at both ends, such as "bbr"."""
    netns.remove_stale()
    number = next(_numbers)
    near, far = (f"tf{side}{os.getpid()}-{number}" for side in "nf")
    with closing(Namespace(f"line{number}")) as space:
        router = space.name
        ip("-n", router, "address", "flush", "dev", "lo")  # so that it forwards loopback addresses
        _run(router, "sysctl -q net.ipv4.ip_forward=1 net.ipv4.conf.all.route_localnet=1")
        clients, router_near = _connect(router, near, "near", congestion)
        servers, router_far = _connect(router, far, "far", congestion)
        address = str(_ADDRESSES + socket.if_nametoindex(near) % _MAX_LINKS)
        # The route ends with its device, and the device with the namespace.
        ip("route", "add", "table", "local", address, "via", router_near, "src", clients, "congctl", congestion)
        ip("-n", router, "route", "add", "127.0.0.1", "via", servers)
        _run(router, "iptables -t nat -A PREROUTING -i near -j DNAT --to 127.0.0.1")
        _run(router, f"iptables -t nat -A POSTROUTING -o far -j SNAT --to {router_far}")
        yield Line(address, router, up=Direction(router, "near", "far"), down=Direction(router, "far", "near"))


def _connect(router: str, ours: str, theirs: str, congestion: str) -> tuple[str, str]:
    """Joins this machine and the router by a pair of devices. Returns our address and the router's."""
    # Without this limit, up to 64 KB would be counted and lost as one packet.
    ip("link", "add", ours, "gso_max_segs", "1", "type", "veth", "peer", "name", theirs, "netns", router)
    network = _LINKS + 4 * (socket.if_nametoindex(ours) % _MAX_LINKS)  # parallel runs get different ones
    here, there = str(network + 1), str(network + 2)
    Path(f"/proc/sys/net/ipv4/conf/{ours}/route_localnet").write_text("1")
    ip("address", "add", f"{here}/30", "dev", ours)
    ip("link", "set", ours, "up")
    ip("route", "add", there, "dev", ours, "congctl", congestion)
    ip("-n", router, "address", "add", f"{there}/30", "dev", theirs)
    ip("-n", router, "link", "set", theirs, "up")
    _run(router, f"iptables -N {theirs}")
    _run(router, f"iptables -A FORWARD -o {theirs} -j {theirs}")
    return here, there


def _run(router: str, command: str) -> str:
    done = subprocess.run(
        ["ip", "netns", "exec", router, *command.split()], capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise OSError(f"{command}: {done.stderr.strip()}")
    return done.stdout
