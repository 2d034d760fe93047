"""Measures what one day's check for damage downloads, and which damage it notices: python -m bench.damage.

The real writers store a log and three snapshots on three OpenSSH servers. In the second variant, two of them run
`threefold-sftp`. The damage is written into the servers' files. Nothing is timed. Needs sshd.
"""

from __future__ import annotations

import argparse
import asyncio
import random
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from tests.support.storage.memory import MemoryStore
from tests.support.storage.sftp_servers import openssh

from bench.scale_data import SYSTEM, WAL_SEGMENT, Churn, Shape, write_epochs, write_snapshots
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.history_files import seal_history
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.open_store import open_store
from threefold.storage.vault.chunk_store import Vault
from threefold.upkeep.lost_data.daily_check import check_for_damage
from threefold.upkeep.scrub.spot_check import SpotCheck

_KEYRING: Final = Keyring(bytes(range(32)))
_CLOCK: Final = SystemClock()
_NAMES: Final = ("S1", "S2", "S3")
_PART: Final = 64 * 1024
_GARBAGE: Final = random.Random(1).randbytes(_PART)


def _with_stripes(body: bytes) -> bytes:
    """Overwrite a quarter of the object in stripes, but neither its beginning nor its end."""
    changed = bytearray(body)
    for start in range(_PART, len(body) - 2 * _PART, 4 * _PART):
        changed[start : start + _PART] = _GARBAGE
    return bytes(changed)


# Each of these puts the same bytes into every pack on all three stores, so that no comparison of copies shows it.
_ON_ALL_STORES: Final[dict[str, Callable[[bytes], bytes]]] = {
    "overwritten": lambda body: random.Random(2).randbytes(len(body)),
    "beginning": lambda body: _GARBAGE + body[_PART:],
    "end": lambda body: body[:-_PART] + _GARBAGE,
    "stripes": _with_stripes,
}


class _Counted:
    """A store that counts its reads, and the bytes that they return."""

    def __init__(self, store: Any) -> None:
        self._store = store
        self.reads = 0
        self.read_bytes = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    async def read(self, key: str, **part: Any) -> Any:
        answer = await self._store.read(key, **part)
        self.reads += 1
        self.read_bytes += len(answer) if isinstance(answer, bytes) else 0
        return answer


async def _objects(megabytes: int) -> dict[str, bytes]:
    """Return the objects of one store. Half of the bytes of the database and of its log compress to nothing."""
    stores = {name: MemoryStore(name) for name in _NAMES}
    for number, store in enumerate(stores.values()):
        await store.create(object_keys.FORMAT, Format(SYSTEM, _KEYRING.key_id, f"{number:032x}").encode())
        await store.create(object_keys.timeline_key(1), seal_history(_KEYRING, 1, b""))
    shape = Shape(entries=megabytes // 2, epochs=2, bytes_each=1_000_000, tiny=1)
    end = await write_epochs(stores, Codec(_KEYRING, SYSTEM), shape, lambda _: None)
    await write_snapshots(stores, _KEYRING, Churn(3, megabytes, 0.1), (Lsn(WAL_SEGMENT), end), lambda _: None)
    return stores["S1"].objects


async def _check(vault: Vault) -> None:
    await check_for_damage(vault, HealthBook(_NAMES), NoProgress(), lambda _: None, ())


async def _measure(stores: Mapping[str, Any], folders: Mapping[str, Path], objects: Mapping[str, bytes]) -> list[str]:
    """Fill the stores, and return the cells of the table's row."""
    for number, store in enumerate(stores.values()):
        form = Format(SYSTEM, _KEYRING.key_id, f"{number:032x}").encode()
        for key, body in {**objects, object_keys.FORMAT: form}.items():
            await store.create(key, body)
    # The entries that segments replace would be trimmed.
    stored = len(stores) * sum(len(body) for key, body in objects.items() if not key.startswith("log/"))
    vault = Vault(stores, _KEYRING, _CLOCK)

    await _check(vault)
    reads = sum(store.reads for store in stores.values()) / len(stores)
    downloaded = sum(store.read_bytes for store in stores.values())
    cells = [f"{stored / 1e6:.0f} MB", f"{downloaded / stored:.2%}", f"{reads:.0f}"]

    packs = {key: body for key, body in objects.items() if key.startswith("packs/")}
    for change in _ON_ALL_STORES.values():
        for folder in folders.values():
            for key, body in packs.items():
                (folder / key).write_bytes(change(body))
        # The scrub that would follow takes long, so this stops at the suspects.
        found = await SpotCheck(stores, _KEYRING, _CLOCK, NoProgress()).run()
        cells.append(f"{len(found.suspects)} of {len(packs)} packs")
    for folder in folders.values():
        for key, body in packs.items():
            (folder / key).write_bytes(body)

    key, body = min(packs.items())
    middle = len(body) // 2
    (folders["S3"] / key).write_bytes(body[:middle] + bytes([body[middle] ^ 1]) + body[middle + 1 :])
    await _check(vault)
    cells.append("repaired" if await stores["S3"].read(key) == body else "not noticed")
    return cells


async def _row(objects: Mapping[str, bytes], *, keeps: bool) -> list[str]:
    """Start three servers, of which two keep removed objects if ``keeps`` is set, and measure with them."""
    with ExitStack() as stack:
        servers = {name: stack.enter_context(openssh(keeps=keeps and name != "S1")) for name in _NAMES}
        stores = {name: _Counted(open_store(replace(each.config, name=name))) for name, each in servers.items()}
        try:
            return await _measure(stores, {name: each.folder / "store" for name, each in servers.items()}, objects)
        finally:
            for store in stores.values():
                await store.close()


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=128, help="the size of the database")
    objects = await _objects(parser.parse_args().megabytes)
    columns = ["stores", "stored", "downloaded", "reads for each store", *_ON_ALL_STORES, "one bit on one store"]
    print(f"| {' | '.join(columns)} |\n|{'---|' * len(columns)}")
    for title, keeps in (("plain SFTP", False), ("two with `threefold-sftp`", True)):
        print(f"| {title} | {' | '.join(await _row(objects, keeps=keeps))} |", flush=True)


if __name__ == "__main__":
    asyncio.run(main())
