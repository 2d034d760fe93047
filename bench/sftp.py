"""Measures commits with SFTP stores 20 ms away, compared with Threefold's own stores at the same distance.

    python -m bench.sftp

In the first variant, all three stores are Threefold's. In the second, two are folders on OpenSSH servers, so that every
commit waits for one of them. These run threefold-sftp, with which the goal for the ratio of the medians is 1.15 for one
client, and 1.3 for 32. With --plain they run OpenSSH's own SFTP, and the goal is 2.5. Needs sshd.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import tomlkit
from tests.support.storage.sftp_servers import openssh

from bench.commit import measure, middle, prepare
from bench.distance import ROUND_TRIP_S, distant_stores
from bench.network import relay
from bench.rig import STORES, Rig
from threefold.host.init.create import free_ports

_ON_SFTP: Final = STORES[1:]


@contextmanager
def distant_sftp_stores(rig: Rig, delay: float, *, keeps: bool = False) -> Iterator[None]:
    """Processes that start within this context have two SFTP stores, and reach all stores through the relay."""
    ports = dict(zip(STORES, free_ports(len(STORES)), strict=True))
    targets = {name: int(rig.address(name).rpartition(":")[2]) for name in STORES}
    with ExitStack() as stack:
        stack.enter_context(rig.with_addresses({name: f"127.0.0.1:{port}" for name, port in ports.items()}))
        settings = tomlkit.parse(rig.config.read_text()).unwrap()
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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--folder", type=Path, help="where all data is kept")
    parser.add_argument("--clients", type=int, nargs="+", default=[1, 32])
    parser.add_argument("--plain", action="store_true", help="without threefold-sftp")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=3)
    options = parser.parse_args()
    results: list[dict[int, dict[str, Any]]] = []
    with Rig(options.folder) as rig:
        prepare(rig)
        for stores in (distant_stores, partial(distant_sftp_stores, keeps=not options.plain)):
            rig.empty_stores()
            rig.sql("CHECKPOINT")  # so that both variants write as many full-page images
            with stores(rig, ROUND_TRIP_S / 2), rig.ours():
                measure(rig, 1, 1)
                rounds = range(options.rounds)
                results.append({n: middle([measure(rig, n, options.seconds) for _ in rounds]) for n in options.clients})
    print("| clients | own stores: median, p99 | two SFTP stores: median, p99 | ratio of the medians |")
    print("|--:|--:|--:|--:|")
    for clients in options.clients:
        own, sftp = (each[clients] for each in results)
        cells = " | ".join(f"{each['p50_ms']:.1f} ms, {each['p99_ms']:.1f} ms" for each in (own, sftp))
        print(f"| {clients} | {cells} | {sftp['p50_ms'] / own['p50_ms']:.2f} |")


if __name__ == "__main__":
    main()
