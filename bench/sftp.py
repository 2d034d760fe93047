"""Measures a save with the recommended stores, all 20 ms away, beside pg_receivewal at the same distance.

    python -m bench.sftp

The recommended stores are two OpenSSH servers with threefold-sftp, and a bucket that charges for requests. That bucket
gets its copy later, so each commit waits for both servers. With --plain, they run OpenSSH's own SFTP. Needs sshd.

The peer is three `pg_receivewal --synchronous` with ANY 2. A third variant has three of Threefold's storage servers.
The goal for the ratio of the medians to that variant is 1.15 for one client and 1.3 for 32, and 2.5 with --plain.
"""

from __future__ import annotations

import argparse
import shutil
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

import tomlkit
from tests.support.storage.sftp_servers import openssh

from bench.commit import Run, measure, middle, prepare
from bench.distance import ROUND_TRIP_S, far
from bench.machine import machine
from bench.network import relay
from bench.rig import STORES, Rig
from threefold.host.init.create import free_ports

_BUCKET, *_ON_SFTP = STORES
_PEER: Final = "pg_receivewal"
_OWN: Final = "storage servers"
_RECOMMENDED: Final = "recommended stores"


@contextmanager
def distant_sftp_stores(rig: Rig, delay: float, *, keeps: bool = False, charges: bool = False) -> Iterator[None]:
    """Processes that start within this context have two SFTP stores, and reach all stores through the relay.

    With ``keeps``, those two run threefold-sftp. With ``charges``, the third store has the prices of AWS.
    """
    ports = dict(zip(STORES, free_ports(len(STORES)), strict=True))
    targets = {name: int(rig.address(name).rpartition(":")[2]) for name in STORES}
    with ExitStack() as stack:
        stack.enter_context(rig.with_addresses({name: f"127.0.0.1:{port}" for name, port in ports.items()}))
        settings = tomlkit.parse(rig.config.read_text()).unwrap()
        if charges:
            settings["store"][STORES.index(_BUCKET)]["provider"] = "aws-s3"
        for name in _ON_SFTP:
            server = stack.enter_context(openssh(folder=rig.base / f"sftp-{name}", keeps=keeps))
            server.marked(rig.home.settings.system.name)
            targets[name] = server.port
            settings["store"][STORES.index(name)] = {
                "name": name,
                "url": server.via(server.unmarked(""), port=ports[name]).url,
                "host_key": server.host_key,
                "private_key": f"file:{server.key_file}",
            }
        for store in settings["store"]:
            store["at_site"] = False
        rig.config.write_text(tomlkit.dumps(settings))
        stack.enter_context(relay(rig, [(ports[name], targets[name]) for name in STORES], delay=delay))
        yield


@contextmanager
def _variant(rig: Rig, name: str, *, keeps: bool) -> Iterator[None]:
    """Let commits wait for one variant, which begins with empty stores."""
    rig.empty_stores()
    for store in _ON_SFTP:
        shutil.rmtree(rig.base / f"sftp-{store}", ignore_errors=True)
    rig.sql("CHECKPOINT")  # so that all variants write as many full-page images
    delay = ROUND_TRIP_S / 2
    if name == _RECOMMENDED:
        with distant_sftp_stores(rig, delay, keeps=keeps, charges=True), rig.ours():
            yield
    else:
        with far(rig, "receivers" if name == _PEER else "ours", delay):
            yield


def _print_table(medians: dict[str, dict[int, dict[str, Any]]]) -> None:
    print(f"| clients | {' | '.join(f'{name}: p50, p99' for name in medians)} | p50 to the peer's | to own stores' |")
    print("|--:" * (len(medians) + 3) + "|")
    for clients, ours in medians[_RECOMMENDED].items():
        times = [f"{each[clients]['p50_ms']:.1f} ms, {each[clients]['p99_ms']:.1f} ms" for each in medians.values()]
        ratios = [f"{ours['p50_ms'] / medians[name][clients]['p50_ms']:.2f}" for name in (_PEER, _OWN)]
        print(f"| {clients} | {' | '.join([*times, *ratios])} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--folder", type=Path, help="where all data is kept")
    parser.add_argument("--clients", type=int, nargs="+", default=[1, 8, 32])
    parser.add_argument("--plain", action="store_true", help="without threefold-sftp")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=3)
    options = parser.parse_args()
    print(machine())
    runs: dict[str, dict[int, list[Run]]] = {name: defaultdict(list) for name in (_PEER, _OWN, _RECOMMENDED)}
    with Rig(options.folder) as rig:
        prepare(rig)
        for _ in range(options.rounds):
            for name, by_clients in runs.items():
                with _variant(rig, name, keeps=not options.plain):
                    measure(rig, 1, 1)
                    for clients in options.clients:
                        by_clients[clients].append(measure(rig, clients, options.seconds))
    _print_table({name: {n: middle(of) for n, of in by_clients.items()} for name, by_clients in runs.items()})


if __name__ == "__main__":
    main()
