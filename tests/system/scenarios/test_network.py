"""Tests of the simulated links, and of the cleanup after a killed test run."""

from __future__ import annotations

import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.processes import pid_has_ended
from tests.support.waiting import Polls
from tests.system.scenarios.netns import entered, missing_requirement, remove_stale
from tests.system.scenarios.network import ADDRESS, Network
from tests.system.scenarios.network_benchmark import measure

_MISSING = missing_requirement()
pytestmark = [pytest.mark.scenarios, pytest.mark.skipif(bool(_MISSING), reason=_MISSING)]


@pytest.fixture(scope="module")
def network() -> Iterator[Network]:
    with Network() as made:
        yield made


@pytest.fixture
def net(network: Network) -> Iterator[Network]:
    yield network
    network.repair_links()


def _socket(net: Network, host: str) -> socket.socket:
    with entered(net.namespaces[host].name):
        made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        made.bind((ADDRESS[host], 0))
    made.settimeout(2.0)
    return made


def _arrived(net: Network, here: str, there: str, packets: int = 200) -> tuple[int, float]:
    """Sends datagrams. Returns how many arrive, and after how long the first one does."""
    with _socket(net, here) as sender, _socket(net, there) as receiver:
        began = time.monotonic()
        for _ in range(packets):
            sender.sendto(b"x" * 100, receiver.getsockname())
        found, first = 0, 0.0
        try:
            while found < packets:
                receiver.recv(200)
                first = first or time.monotonic() - began
                found += 1
        except TimeoutError:
            pass
    return found, first


def test_link_without_faults_loses_nothing(net: Network) -> None:
    assert _arrived(net, "primary", "recovery")[0] == 200


def test_cut_affects_only_the_given_direction(net: Network) -> None:
    net.links("primary", "recovery", one_way=True, cut=True)
    assert _arrived(net, "primary", "recovery")[0] == 0
    assert _arrived(net, "recovery", "primary")[0] == 200
    assert _arrived(net, "primary", "s1")[0] == 200


def test_link_has_the_given_delay_and_loss(net: Network) -> None:
    net.links("primary", "recovery", delay=0.2)
    for _ in Polls("a measurement without a stall"):
        found, first = _arrived(net, "primary", "recovery")
        assert (found, first > 0.19) == (200, True)
        if first < 0.5:
            break
    net.links("primary", "recovery", loss=0.3)
    assert 100 < _arrived(net, "primary", "recovery")[0] < 180


def test_link_flaps(net: Network) -> None:
    net.links("primary", "recovery", flap=(0.3, 0.3))
    arrived: list[int] = []
    with _socket(net, "primary") as sender, _socket(net, "recovery") as receiver:
        receiver.settimeout(0.03)
        for number, _ in enumerate(Polls("lost datagram between two that arrive", every=0.01)):
            sender.sendto(b"%d" % number, receiver.getsockname())
            with suppress(TimeoutError):
                arrived.append(int(receiver.recv(10)))
            if arrived and arrived[-1] - arrived[0] >= len(arrived):
                break


def test_link_has_the_given_rate(net: Network) -> None:
    net.links("primary", "recovery", rate=100_000)
    began = time.monotonic()
    assert 0 < _arrived(net, "primary", "recovery", packets=300)[0] <= 300
    assert time.monotonic() - began > 0.25  # 300 packets of 128 bytes


def test_links_are_fast_enough_for_small_commits(net: Network) -> None:
    figures: dict[str, float] = {}
    for _ in Polls("fast link", output=figures.__repr__):
        figures |= measure(net, rounds=500, megabytes=50)
        # An idle machine reaches 66 us and 400 MiB/s. A commit takes milliseconds and some kilobytes.
        if figures["round_trip_p50_us"] < 1500 and figures["mib_per_s"] > 20:
            break


def test_next_run_removes_namespaces_of_a_killed_run() -> None:
    program = (
        "import subprocess, sys, time\n"
        "from tests.system.scenarios.network import Network\n"
        "net = Network()\n"
        "with net.namespaces['s1'].inside():\n"
        "    left = subprocess.Popen(['sleep', '600'], start_new_session=True)\n"
        "print(left.pid, flush=True)\n"
        "time.sleep(600)\n"
    )
    run = subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True, cwd=ROOT)
    assert run.stdout is not None
    left = int(run.stdout.readline())
    run.kill()
    run.wait()
    assert list(Path("/run/netns").glob(f"tf-{run.pid}-*"))
    remove_stale()
    assert not list(Path("/run/netns").glob(f"tf-{run.pid}-*"))
    for _ in Polls("end of the killed run's process"):
        if pid_has_ended(left):
            break


def test_firewall_admits_only_the_given_direction_and_port() -> None:
    addresses = {"a": "10.1.0.5", "b": "10.2.0.5"}

    def connects(here: str, there: str, port: int, within: float) -> bool:
        with entered(net.namespaces[there].name):
            server = socket.create_server((addresses[there], port))
        with server, entered(net.namespaces[here].name), socket.socket() as client:
            client.settimeout(within)
            return client.connect_ex(server.getsockname()) == 0

    with Network(addresses) as net:
        net.allow_only([("a", "b", 443)])
        assert not connects("a", "b", 80, 0.3)
        assert not connects("b", "a", 443, 0.3)
        assert connects("a", "b", 443, 30)
        assert net.blocked() == {("a", "b", 80), ("b", "a", 443)}
