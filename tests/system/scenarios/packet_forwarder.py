"""The packet forwarder: a process that carries IP packets between the hosts of the scenarios, with configurable faults.

Many kernels lack ``tc netem`` and iptables, for example those of virtual machines and CI. This process needs neither.
It holds a TUN device in each namespace, so each direction of each pair of hosts is a link of its own, and nothing
remains after its end. The devices have no IFF_VNET_HDR, so the kernel delivers whole packets with complete checksums.

    python -m tests.system.scenarios.packet_forwarder NAMESPACE=HOST=ADDRESS ...

It reads one JSON object per line from stdin, and prints a line once it has been applied: ``{"links": [["a", "b"], ..],
"delay": s, "jitter": s, "loss": 0..1, "cut": bool, "flap": [up s, down s], "rate": B/s}`` sets the faults of these
directed links and removes the omitted ones. ``{"stats": true}`` returns the number of packets. A packet is dropped if
it would wait longer than `_QUEUE_S` for the rate of its link, as in a router. ``{"allow": [["a", "b", port], ..]}``
permits only these new TCP connections, and ``{"blocked": true}`` returns the others that were attempted.

The kernel's queue in front of a TUN device holds 500 packets.

Measured on two cores of a virtual machine (network_benchmark): a round trip of 200 bytes takes 66 us (p99 190 us), and
one stream carries 400 MiB/s. A commit on the testbed takes about 5 ms with six crossings, so the links take a tenth of
that.
"""

from __future__ import annotations

import fcntl
import heapq
import json
import os
import random
import select
import socket
import struct
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from tests.system.scenarios.netns import entered, ip

MTU = 9000
_TUNSETIFF = 0x400454CA
_IFF_TUN, _IFF_NO_PI = 0x0001, 0x1000
_BATCH = 64  # packets from one device before the next device
_QUEUE_S = 0.5
_TCP, _SYN, _ACK = 6, 0x02, 0x10
DEVICE = "wire0"


@dataclass(slots=True)
class Link:
    """One direction of a pair of hosts."""

    delay: float = 0.0
    jitter: float = 0.0
    loss: float = 0.0
    cut: bool = False
    flap: tuple[float, float] | None = None
    rate: float | None = None
    since: float = 0.0
    free_at: float = 0.0  # when all earlier packets have been sent at this rate
    carried: int = 0
    dropped: int = 0
    perfect: bool = field(default=True)

    @classmethod
    def from_settings(cls, settings: dict[str, Any], now: float) -> Link:
        link = cls(
            delay=settings.get("delay", 0.0),
            jitter=settings.get("jitter", 0.0),
            loss=settings.get("loss", 0.0),
            cut=settings.get("cut", False),
            flap=tuple(settings["flap"]) if settings.get("flap") else None,
            rate=settings.get("rate"),
            since=now,
        )
        link.perfect = not (link.delay or link.jitter or link.loss or link.cut or link.flap or link.rate)
        return link

    def arrival(self, size: int, now: float, random_number: Callable[[], float]) -> float | None:
        """Returns when a packet that is sent now arrives, or None if it is lost."""
        if self.cut or (self.loss and random_number() < self.loss):
            return None
        if self.flap is not None:
            up, down = self.flap
            if (now - self.since) % (up + down) >= up:
                return None
        at = now
        if self.rate is not None:
            if self.free_at > now + _QUEUE_S:
                return None
            self.free_at = at = max(now, self.free_at) + size / self.rate
        return at + self.delay + (self.jitter * random_number() if self.jitter else 0.0)


class PacketForwarder:
    """Forwards the packets between all hosts."""

    def __init__(self, hosts: list[tuple[str, str, str]], seed: int = 1) -> None:
        """``hosts``: the namespace, name and address of each host."""
        self._random = random.Random(seed).random
        self._files = {host: _open_tun(namespace, address) for namespace, host, address in hosts}
        at = {host: socket.inet_aton(address) for _, host, address in hosts}
        names = list(self._files)
        self._links = {(a, b): Link() for a in names for b in names if a != b}
        # By the file descriptor of the sender, then by the address of the receiver.
        self._routes = {self._files[a]: {at[b]: (self._files[b], (a, b)) for b in names if b != a} for a in names}
        self._delayed: list[tuple[float, int, int, bytes]] = []
        self._number = 0
        self._allowed: set[tuple[str, str, int]] | None = None  # None: no firewall
        self._blocked: set[tuple[str, str, int]] = set()

    def run(self) -> None:
        poll = select.epoll()
        for file in self._files.values():
            poll.register(file, select.EPOLLIN)
        poll.register(sys.stdin.fileno(), select.EPOLLIN)
        pending = b""
        while True:
            wait = max(0.0, self._delayed[0][0] - time.monotonic()) if self._delayed else -1
            for file, _ in poll.poll(wait):
                if file in self._routes:
                    self._carry(file)
                    continue
                read = os.read(file, 65536)
                if not read:
                    return
                *lines, pending = (pending + read).split(b"\n")
                for line in lines:
                    print(json.dumps(self._apply(json.loads(line))), flush=True)
            if self._delayed:
                self._deliver()

    def _carry(self, file: int) -> None:
        routes, links = self._routes[file], self._links
        for _ in range(_BATCH):
            try:
                packet = os.read(file, 65536)
            except BlockingIOError:
                return
            route = routes.get(packet[16:20])
            if route is None:
                continue  # an IPv6 packet or an unknown address
            to, pair = route
            if self._blocks(pair, packet):
                continue
            link = links[pair]
            if link.perfect:
                link.carried += 1
                with suppress(OSError):
                    os.write(to, packet)
                continue
            now = time.monotonic()
            at = link.arrival(len(packet), now, self._random)
            if at is None:
                link.dropped += 1
            elif at <= now:
                link.carried += 1
                with suppress(OSError):
                    os.write(to, packet)
            else:
                link.carried += 1
                self._number += 1
                heapq.heappush(self._delayed, (at, self._number, to, packet))

    def _blocks(self, pair: tuple[str, str], packet: bytes) -> bool:
        """Whether the firewall drops the packet. Of a TCP connection, it examines only the first one."""
        if self._allowed is None:
            return False
        port = 0
        if packet[9] == _TCP:
            port, flags = struct.unpack_from("!2xH9xB", packet, (packet[0] & 0x0F) * 4)
            if flags & (_SYN | _ACK) != _SYN or (*pair, port) in self._allowed:
                return False
        self._blocked.add((*pair, port))
        return True

    def _deliver(self) -> None:
        now = time.monotonic()
        while self._delayed and self._delayed[0][0] <= now:
            _, _, to, packet = heapq.heappop(self._delayed)
            with suppress(OSError):
                os.write(to, packet)

    def _apply(self, settings: dict[str, Any]) -> dict[str, Any]:
        if "allow" in settings:
            self._allowed = {(a, b, port) for a, b, port in settings["allow"]}
            return {}
        if settings.get("blocked"):
            return {"blocked": sorted(self._blocked)}
        if settings.get("stats"):
            return {f"{a}>{b}": [link.carried, link.dropped] for (a, b), link in self._links.items()}
        now = time.monotonic()
        for a, b in settings["links"]:
            # A cut link also loses delayed packets. A slower one does not.
            if settings.get("cut"):
                self._lose(self._files[b])
            self._links[(a, b)] = Link.from_settings(settings, now)
        return {"links": len(settings["links"])}

    def _lose(self, to: int) -> None:
        self._delayed = [each for each in self._delayed if each[2] != to]
        heapq.heapify(self._delayed)


def _open_tun(namespace: str, address: str) -> int:
    """Creates a TUN device in a namespace. It exists as long as the returned file is open."""
    with entered(namespace):
        file = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(file, _TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), _IFF_TUN | _IFF_NO_PI))
    ip("-n", namespace, "address", "add", f"{address}/8", "dev", DEVICE)
    ip("-n", namespace, "link", "set", DEVICE, "mtu", str(MTU), "up")
    return file


def main() -> None:
    hosts = [tuple(each.split("=")) for each in sys.argv[1:]]
    with suppress(OSError):
        os.nice(-15)  # packets must not wait for the processes of the hosts
    forwarder = PacketForwarder(hosts)  # type: ignore[arg-type]
    print(json.dumps({"ready": True}), flush=True)
    forwarder.run()


if __name__ == "__main__":
    main()
