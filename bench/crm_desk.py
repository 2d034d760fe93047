"""Measures how long one employee waits for lists, searches and the call form in a CRM with a million contacts.

    python -m bench.crm_desk [--contacts N] [--requests N] [--dir FOLDER]

Requests go over HTTP to `threefold crm serve`, one at a time, with all security checks. Each has another text. The
exit status is 1 if a median is above the limit.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import secrets
import sys
import time
from collections.abc import Awaitable, Callable, Mapping
from itertools import cycle
from pathlib import Path
from statistics import median, quantiles
from typing import Final
from urllib.parse import urlencode
from uuid import UUID

from bench import crm_data
from bench.crm import LARGE, CrmInstance
from bench.crm_load import LoadRequest
from bench.rig import Rig
from threefold.kernel.clock import SystemClock
from threefold_crm.erasing import erasure
from threefold_crm.erasing.erasure_ledger import ErasureLedger
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import merging
from threefold_crm.request_context import Tx
from threefold_crm.sql.crm_database import Database

LIMIT_MS: Final = 100
_WARM_UP: Final = 10  # requests that are not counted; PostgreSQL prepares a statement after five
_PLACES: Final = {
    "call form": "/call/callers?",
    "search": "/search?",
    "list": "/records/contacts?",
    "list by name": "/records/contacts?sort=full_name&",
    "API": "/api/v1/contacts?",
}
Ask = Callable[[int], LoadRequest]  # of a contact's number


def _texts() -> Mapping[str, Callable[[int], str]]:
    """What is typed, for the contact with a number. crm_data.py makes the contacts."""
    first, last = crm_data.names()

    def name(number: int) -> str:
        return crm_data.name_of(number, first, last)

    return {
        "international number": lambda number: f"+92 300 {number:07d}",
        "national number": lambda number: f"0300/{number:07d}",
        "last four digits": lambda number: f"{number % 10_000:04d}",
        "second number": lambda number: crm_data.other_phones(number - number % 2)[0],
        "end of a third number": lambda number: crm_data.other_phones(number - number % 10)[1][-7:],
        "start of every second number": lambda _: "0171",
        "issue number": lambda number: f"#{number // 4 + 1}",
        "whole name": name,
        "family name": lambda number: name(number).split()[-1],
        "first two letters": lambda number: name(number)[:2],
        "company": lambda number: f"{last[number % len(last)]} Ltd",
        "word of every contact": lambda _: "example",
        "word of no contact": lambda number: f"zzq{number}",
    }


def _operations(size: crm_data.Size) -> dict[str, Ask]:
    def get(path: str, text: Callable[[int], str]) -> Ask:
        return lambda number: LoadRequest("GET", path + urlencode({"q": text(number)}))

    def call(number: int) -> LoadRequest:
        fields = {"contact_id": size.key("contacts", number), "subject": "Parcel", "next_step": "Call back"}
        return LoadRequest("POST", "/call", urlencode(fields).encode(), secrets.token_hex(16))

    return {
        "call form: open": lambda _: LoadRequest("GET", "/call"),
        "call form: open issues": lambda n: LoadRequest("GET", f"/call/callers/{size.key('contacts', n)}/issues"),
        "call form: save": call,
        "list: first page": lambda _: LoadRequest("GET", "/records/contacts"),
        "issues: issue number": get("/records/queries?", _texts()["issue number"]),
        **{f"{place}: {what}": get(path, text) for place, path in _PLACES.items() for what, text in _texts().items()},
    }


def _milliseconds(side: CrmInstance, ask: Ask, requests: int) -> list[float]:
    rng, took = random.Random(17), []
    for client, _ in zip(cycle(side.clients), range(_WARM_UP + requests), strict=False):
        request = ask(rng.randrange(side.size.contacts))
        headers = client.headers(request.method, request.target)
        if request.key:
            headers |= {"Content-Type": "application/x-www-form-urlencoded", "Idempotency-Key": request.key}
        began = time.perf_counter()
        answer = client.send(request.method, request.target, request.body or None, headers)
        took.append((time.perf_counter() - began) * 1000)
        if answer.status != 200:
            raise RuntimeError(f"{request.method} {request.target}: {answer.status}")
    return took[_WARM_UP:]


async def _time_whole_tables(side: CrmInstance) -> None:
    """These operations read whole tables. Each runs once, without HTTP, and the limit does not apply."""
    contact, ledger = UUID(side.size.key("contacts", side.size.contacts // 2)), ErasureLedger(side.rig.base / "erased")
    operations: dict[str, Callable[[Tx], Awaitable[object]]] = {
        "search for duplicates": lambda tx: merging.duplicates(tx.connection, RECORD_TYPES["contacts"]),
        "erasure": lambda tx: erasure.erase(tx, contact, "", ledger),
    }
    async with Database(side.conninfo, SystemClock(), size=2) as database:
        for name, operation in operations.items():
            began = time.perf_counter()
            async with database.write(SYSTEM) as tx:
                await operation(tx)
            print(f"| one {name} | {(time.perf_counter() - began) * 1000:.0f} | |", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--contacts", type=int, default=LARGE)
    parser.add_argument("--requests", type=int, default=50, help="for each row of the table")
    parser.add_argument("--dir", type=Path, help="a folder on the disk to measure")
    options = parser.parse_args()
    slowest = 0.0
    with Rig(options.dir) as rig:
        side = CrmInstance(rig, "crm_desk", crm_data.Size(options.contacts))
        side.fill()
        side.serve()
        print(f"| {options.contacts:,} contacts, one request at a time | median ms | p90 ms |\n|---|--:|--:|")
        for name, ask in _operations(side.size).items():
            took = _milliseconds(side, ask, options.requests)
            slowest = max(slowest, median(took))
            print(f"| {name} | {median(took):.0f} | {quantiles(took, n=10)[-1]:.0f} |", flush=True)
        asyncio.run(_time_whole_tables(side))
    return int(slowest > LIMIT_MS)


if __name__ == "__main__":
    sys.exit(main())
