"""The observer of the tests. It repeatedly records beacons and switches from the stores.

    python -m tests.system.scenarios.observer --config threefold.toml --into seen.jsonl

It is a process on a host whose links never fail, because the client of an object store uses the network of its process.
Each line: ``{"at": CLOCK_MONOTONIC, "beacons": {key: content}, "switches": [...]}``.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import time
from pathlib import Path
from typing import Any

from tests.support.waiting import next_poll
from threefold.kernel.crypto.keys import NONCE_BYTES, Keyring
from threefold.kernel.errors import ThreefoldError
from threefold.protect.components import Components, open_parts
from threefold.protect.sites.switch_journal import SwitchJournal
from threefold.settings.sections.sections import load
from threefold.storage.stores.store import ObjectStore, Page

_INTERVAL_S = 0.3
_TIMEOUT_S = 1.0


async def observe(config: Path, into: Path) -> None:
    file = os.open(into, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    settings = load(config)
    async with open_parts(settings) as parts:
        journal = SwitchJournal(
            parts.stores, parts.keyring, parts.clock, primary_site=settings.sites()[0].name, timeout_s=1.0
        )
        newest = _Newest()
        print("observing", flush=True)
        while True:
            seen = {"at": time.monotonic(), "beacons": await newest.read(parts), "switches": await _switches(journal)}
            os.write(file, json.dumps(seen, default=str).encode() + b"\n")
            await next_poll(_INTERVAL_S)


class _Newest:
    """The newest version of each beacon, by the time of its change: a returning store has old versions."""

    def __init__(self) -> None:
        self._last_bodies: dict[tuple[str, str], bytes] = {}
        self._newest: dict[str, dict[str, Any]] = {}

    async def read(self, parts: Components) -> dict[str, Any]:
        answers = await asyncio.gather(*(_read_beacons(store) for store in parts.stores.values()))
        for store, bodies in zip(parts.stores, answers, strict=True):
            for key, body in bodies.items():
                if self._last_bodies.get((store, key)) != body:
                    self._last_bodies[store, key] = body
                    content = _decode(body, key, parts.keyring)
                    known = self._newest.get(key)
                    if known is None or not _older(content, known):
                        self._newest[key] = content
        return self._newest


def _older(content: dict[str, Any], known: dict[str, Any]) -> bool:
    """Whether a beacon is older than another one of the same run. Beacons of two runs are ordered by their arrival."""
    if content.get("run") != known.get("run"):
        return False
    return (content.get("epoch", 0), content.get("beat", 0)) < (known.get("epoch", 0), known.get("beat", 0))


async def _read_beacons(store: ObjectStore) -> dict[str, bytes]:
    found: dict[str, bytes] = {}
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            page = await store.list("beacons")
            if isinstance(page, Page):
                for listed in page.objects:
                    body = await store.read(listed.key)
                    if isinstance(body, bytes):
                        found[listed.key] = body
    except TimeoutError:
        pass
    return found


def _decode(body: bytes, key: str, keyring: Keyring) -> dict[str, Any]:
    nonce, sealed = body[:NONCE_BYTES], body[NONCE_BYTES:]
    try:
        plain = keyring.sealer("beacon").open(sealed, nonce=nonce, header=key.encode())
    except ThreefoldError as error:
        return {"damaged": error.message}
    content: dict[str, Any] = json.loads(plain)
    return content


async def _switches(journal: SwitchJournal) -> list[dict[str, Any]] | None:
    try:
        async with asyncio.timeout(2.0):
            switches = await journal.read()
    except (ThreefoldError, TimeoutError):
        return None
    return [
        {
            "number": switch.number,
            "to": switch.target,
            "from": switch.source,
            "planned": switch.planned,
            "steps": [{"kind": step.kind.value, "seconds": step.seconds, **step.facts} for step in switch.steps],
        }
        for switch in switches.all
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description="Records beacons and switches from the stores")
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--into", type=Path, required=True)
    given = parser.parse_args()
    asyncio.run(observe(given.config, given.into))


if __name__ == "__main__":
    main()
