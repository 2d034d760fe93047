"""Compares buckets, objects, listings, locks and files with the ledger, after a restart and without other clients."""

from __future__ import annotations

import asyncio
import random
import time
from pathlib import Path
from xml.etree import ElementTree as ET

from tests.support.waiting import next_poll
from tests.system.torture.client import Client
from tests.system.torture.ledger import Ledger, ListedObject, Name
from tests.system.torture.model import Version, Violation, page
from tests.system.torture.operations import DELIMITERS, list_page, observe
from tests.system.torture.server import INLINE_BYTES_MAX

_CLIENTS = 6
_S3 = "{http://s3.amazonaws.com/doc/2006-03-01/}"


async def check(ledger: Ledger, port: int, data_dir: Path, rng: random.Random) -> None:
    """Checks everything. What it finds is the expected state from now on. Raises Violation."""
    clients = [Client(port) for _ in range(_CLIENTS)]
    try:
        await _buckets(ledger, clients[0])
        for bucket in sorted(ledger.buckets):
            listed = await _whole_listing(clients[0], bucket, limit=rng.choice([7, 100, 1000]))
            names = [(bucket, key) for key in sorted(ledger.known_keys(bucket) | listed.keys())]
            for name in names:
                ledger.narrow(name, ledger.listed_observation(name, listed.get(name[1])))
            await asyncio.gather(*(_objects(ledger, client, names[at::_CLIENTS]) for at, client in enumerate(clients)))
            await _listings(clients[0], bucket, sorted(listed), rng)
            await _locks(clients[0], bucket, ledger.objects_in(bucket), rng)
        _files(ledger, data_dir)
    finally:
        for client in clients:
            client.close()


async def _buckets(ledger: Ledger, client: Client) -> None:
    response = await client.request("GET", "/")
    found = {item.text or "" for item in ET.fromstring(response.body).iter(f"{_S3}Name")}
    if not ledger.buckets <= found <= ledger.buckets | ledger.requested_buckets:
        raise Violation(f"buckets {found}, created {ledger.buckets}, requested {ledger.requested_buckets}")
    ledger.buckets, ledger.requested_buckets = found, set(found)


async def _whole_listing(client: Client, bucket: str, *, limit: int) -> dict[str, ListedObject]:
    listed: dict[str, ListedObject] = {}
    more, after = True, ""
    while more:
        shown, _, more = await list_page(client, bucket, prefix="", after=after, delimiter="", limit=limit)
        listed |= shown
        after = max(shown, default=after)
    return listed


async def _objects(ledger: Ledger, client: Client, names: list[Name]) -> None:
    for name in names:
        response = await client.request("GET", f"/{name[0]}/{name[1]}")
        ledger.narrow(name, observe(ledger, response))


async def _listings(client: Client, bucket: str, keys: list[str], rng: random.Random) -> None:
    for _ in range(6):
        query = {
            "prefix": rng.choice(["", "", "log/", "hot", "pack/1", rng.choice([*keys, "none"])[:5]]),
            "after": rng.choice(["", "", "hot/b", "log/1/", rng.choice([*keys, ""])]),
            "delimiter": rng.choice(DELIMITERS),
            "limit": rng.choice([1, 5, 1000]),
        }
        shown, groups, more = await list_page(client, bucket, **query)
        if (list(shown), groups, more) != page(keys, **query):
            raise Violation(f"{bucket}, {query}: listed {list(shown)}, {groups}, {more}; expected keys {keys}")


async def _locks(client: Client, bucket: str, objects: dict[str, Version], rng: random.Random) -> None:
    """Tries to change locked objects. This has no effect, so the ledger does not record it."""
    locked = [key for key, version in sorted(objects.items()) if version.locked_until > (time.time() + 60) * 1000]
    for key in rng.sample(locked, min(3, len(locked))):
        for method in ("DELETE", "PUT"):
            response = await client.request(method, f"/{bucket}/{key}", body=b"" if method == "DELETE" else b"another")
            if response.status != 403:
                raise Violation(f"{method} of {key}, locked until {objects[key].locked_until}: {response.status}")


def _files(ledger: Ledger, data_dir: Path) -> None:
    """Checks that the server has removed all files that the journal does not name."""
    versions = [version.etag for bucket in ledger.buckets for version in ledger.objects_in(bucket).values()]
    large = sum(len(ledger.bodies[etag]) > INLINE_BYTES_MAX or etag in ledger.files for etag in versions)
    files = sum(1 for _ in (data_dir / "objects").glob("??/*"))
    if files != large:
        raise Violation(f"{files} files for {large} large objects")


async def check_journal_size(ledger: Ledger, data_dir: Path, file_bytes: int) -> None:
    """Checks that an idle journal shrinks as docs/howto/stores/own.md specifies. Raises Violation."""
    live = 0
    for name, states in ledger.allowed.items():
        for state in states:
            body = ledger.bodies[state.etag] if state else b""
            inline = len(body) <= INLINE_BYTES_MAX and state is not None and state.etag not in ledger.files
            live += 160 + len("/".join(name).encode()) + (len(body) if inline else 0)
    max_bytes = 2 * live + (4 + 3) * file_bytes  # with the active file and two preallocated ones
    for _ in range(100):
        used = sum(path.stat().st_size for path in (data_dir / "journal").glob("*.journal"))
        if used <= max_bytes:
            return
        await next_poll()
    raise Violation(f"the journal takes {used} bytes for {live} bytes of live records")
