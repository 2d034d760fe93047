"""Each change is made once although responses get lost, requests are repeated or late, and the server is killed.

Each worker acts like a device's outbox: it repeats a change with the same idempotency key until it gets a final
response. The ledger records the acknowledged changes. At the end, the database must contain exactly these, each once,
and the hash chains of the data log must be valid.
"""

from __future__ import annotations

import asyncio
import json
import random
import threading
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from http.client import HTTPException
from typing import Any

import pytest

from tests.support.crm.api_world import Api, api
from tests.support.crm.edge_client import Answer, Client
from tests.support.invariant import check_invariant
from tests.support.waiting import Polls, delay, delay_thread
from threefold.kernel.clock import SystemClock
from threefold_crm.datalog import hash_chains
from threefold_crm.sql.crm_database import Database

WORKERS = 6
CHANGES = 22  # of each worker
COUNTERS = 2


@dataclass
class Ledger:
    """The acknowledged changes."""

    created: list[tuple[str, str]] = field(default_factory=list)  # (name, id)
    increments: Counter[str] = field(default_factory=Counter)
    conflicts: int = 0  # lost updates, refused with 412
    replayed: int = 0
    lock: threading.Lock = field(default_factory=threading.Lock)


@dataclass
class Request:
    method: str
    target: str
    body: dict[str, Any]
    headers: dict[str, str | None]
    key: str
    answer: Answer | None = None


class Worker:
    def __init__(self, client: Client, chance: random.Random, ledger: Ledger) -> None:
        self.client, self.chance, self.ledger = client, chance, ledger
        self.past: list[Request] = []

    def work(self, counters: list[str]) -> None:
        for _ in range(CHANGES):
            if self.chance.random() < 0.4:
                self.create_tag()
            else:
                self.increment(self.chance.choice(counters))
            if self.past and self.chance.random() < 0.3:
                self.repeat(self.chance.choice(self.past))

    def create_tag(self) -> None:
        name = f"deal {uuid.UUID(int=self.chance.getrandbits(128))}"
        answer = self.submit("POST", "/api/v1/tags", {"name": name[:60]})
        assert answer.status == 201, answer.body
        with self.ledger.lock:
            self.ledger.created.append((name[:60], answer.json()["id"]))

    def increment(self, counter: str) -> None:
        """Increment the counter based on the value that was read. A concurrent increment is never overwritten."""
        read = self.retry("GET", f"/api/v1/deals/{counter}")
        more = {"value_cents": read.json()["value_cents"] + 1}
        answer = self.submit("PATCH", f"/api/v1/deals/{counter}", more, **{"If-Match": read.headers["etag"]})
        assert answer.status in {200, 412}, answer.body
        with self.ledger.lock:
            if answer.status == 200:
                assert answer.json()["value_cents"] == more["value_cents"]
                self.ledger.increments[counter] += 1
            else:
                self.ledger.conflicts += 1

    def submit(self, method: str, target: str, body: dict[str, Any], **headers: str | None) -> Answer:
        """Send a request, with random connection failures, until it has a final response."""
        request = Request(method, target, body, headers, str(uuid.UUID(int=self.chance.getrandbits(128))))
        while self.chance.random() < 0.45:
            self.send_and_disconnect(request)
        if self.chance.random() < 0.25:
            twin = self.client.twin()
            with ThreadPoolExecutor(2) as pool:
                answers = list(pool.map(lambda client: self.retry_request(client, request), (self.client, twin)))
            twin.close()
            assert len({(answer.status, answer.body) for answer in answers if answer.status < 400}) <= 1
            request.answer = min(answers, key=lambda answer: answer.status)
        else:
            request.answer = self.retry_request(self.client, request)
        self.past.append(request)
        return request.answer

    def send_and_disconnect(self, request: Request) -> None:
        """Send a request and close the connection before the response arrives."""
        client = self.client.twin()
        connection = client._opened()
        headers = {**client.headers(request.method, request.target), **request.headers, "Idempotency-Key": request.key}
        try:
            connection.request(
                request.method, request.target, _encoded(request.body),
                {"Host": f"localhost:{connection.port}", "Content-Type": "application/json", **headers},
            )  # fmt: skip
            delay_thread(self.chance.random() * 0.02)
        except OSError:
            pass
        finally:
            connection.close()

    def repeat(self, past: Request) -> None:
        """Repeat an old request, like a delayed copy: it returns the first response and changes nothing."""
        answer = self.retry_request(self.client, past)
        assert past.answer is not None
        if past.answer.status < 400:
            assert (answer.status, answer.body) == (past.answer.status, past.answer.body)
            assert answer.headers["idempotency-replayed"] == "true"
            with self.ledger.lock:
                self.ledger.replayed += 1
        else:
            assert answer.status == past.answer.status

    def retry_request(self, client: Client, request: Request) -> Answer:
        return self.retry(request.method, request.target, request.body, request.headers, request.key, client=client)

    def retry(
        self,
        method: str,
        target: str,
        body: Any = None,
        headers: Any = None,
        key: str = "",
        client: Client | None = None,
    ) -> Answer:
        """Repeat the request with the same key after 409 (key in use), 503, or a broken connection."""
        for _ in Polls(f"answer to {method} {target}"):
            try:
                sent = None if body is None else _encoded(body)
                answer = (client or self.client).request(method, target, sent, key=key, headers=headers)
                if answer.status not in {409, 503}:
                    return answer
            except (OSError, HTTPException):
                (client or self.client).close()
        raise AssertionError


def _encoded(body: dict[str, Any]) -> bytes:
    return json.dumps(body).encode()


@pytest.mark.parametrize("seed", [1])
@pytest.mark.slow
async def test_each_change_is_made_once_in_spite_of_failures(seed: int) -> None:
    async with api() as env:
        account = await env.make("accounts", {"name": "Acme"})
        deal = {"name": "counter", "account_id": account["id"]}
        counters = [(await env.make("deals", deal))["id"] for _ in range(COUNTERS)]
        ledger = Ledger()
        workers = [
            Worker(env.people["employee"].twin(), random.Random(f"{seed} {number}"), ledger)
            for number in range(WORKERS)
        ]
        running = [asyncio.to_thread(worker.work, counters) for worker in workers]
        await asyncio.gather(*running, _restart_server(env))
        await _check(env, ledger, counters)


async def _restart_server(env: Api) -> None:
    """Kill the server while the workers run, and start it again."""
    await delay(2)
    assert env.process is not None
    env.process.kill()
    env.process.wait()
    await env.start()


async def _check(env: Api, ledger: Ledger, counters: list[str]) -> None:
    stored = {(name, str(id_)) for name, id_ in await env.pg.sql("SELECT name, id FROM crm.tags")}
    assert len(ledger.created) == len(set(ledger.created)) == len({name for name, _ in ledger.created})
    check_invariant(stored == set(ledger.created), "the stored tags are not the acknowledged ones")
    for counter in counters:
        [(value, version)] = await env.pg.sql("SELECT value_cents, version FROM crm.deals WHERE id = %s", [counter])
        check_invariant(
            value == ledger.increments[counter],
            f"{value} stored, {ledger.increments[counter]} acknowledged: changes were lost or made twice",
        )
        assert version == 1 + value
        [(entries,)] = await env.pg.sql("SELECT count(*) FROM crm.log WHERE record_id = %s", [counter])
        assert entries == version
    assert sum(ledger.increments.values()) > 20
    assert ledger.conflicts > 0
    assert ledger.replayed > 0
    async with Database(env.pg.dsn(), SystemClock()) as database, database.read() as connection:
        report = await hash_chains.verify(connection)
    assert report.sound, report.broken
    assert report.entries > sum(ledger.increments.values()) + len(ledger.created)
