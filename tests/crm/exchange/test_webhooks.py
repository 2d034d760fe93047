"""Webhooks over real connections: signatures, retries under one id, dead letters, and independence of the receivers."""

from __future__ import annotations

import asyncio
import json
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
import pytest_asyncio
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.crm.database import EMPLOYEE, Crm, crm
from tests.support.ports import free_port
from tests.support.waiting import HANG_S, Polls, until
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import NotFound
from threefold.kernel.protocols.webhook_signature import verify_signature
from threefold_crm.exchange import webhook_rules, webhooks
from threefold_crm.exchange.webhook_delivery import DeliveryWorker, WebhookClient, create_deliveries
from threefold_crm.model.crm_errors import Conflict, Forbidden, Invalid, Stale
from threefold_crm.model.permissions import SYSTEM, Actor

pytestmark = pytest.mark.asyncio(loop_scope="module")
OK = b"HTTP/1.1 204 No Content\r\n\r\n"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def crm_env() -> AsyncIterator[Crm]:
    async with crm(settings={"autovacuum": "off"}) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def env(crm_env: Crm) -> Crm:
    await crm_env.pg.sql("DELETE FROM crm.webhooks")
    return crm_env


@dataclass
class Receiver:
    url: str
    answers: list[bytes]  # the last one repeats; if empty, the receiver does not respond
    heads: list[dict[str, str]] = field(default_factory=list)
    bodies: list[bytes] = field(default_factory=list)

    @property
    def changes(self) -> list[tuple[str, str, int]]:
        return [(each["kind"], each["id"], each["version"]) for each in map(json.loads, self.bodies)]


@asynccontextmanager
async def receiver(*answers: bytes, tls: ssl.SSLContext | None = None) -> AsyncIterator[Receiver]:
    """An HTTP server on loopback that sends the given responses."""
    receiving = Receiver("", list(answers))
    hanging = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            head = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
            headers = dict(line.lower().split(": ", 1) for line in head[1:] if line) | {":request": head[0]}
            receiving.bodies.append(await reader.readexactly(int(headers["content-length"])))
            receiving.heads.append(headers)
            if not receiving.answers:
                await hanging.wait()
            else:
                writer.write(receiving.answers.pop(0) if len(receiving.answers) > 1 else receiving.answers[0])
                await writer.drain()
        except (ConnectionError, asyncio.IncompleteReadError):
            pass
        finally:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=tls)
    receiving.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/hook?x=1"
    try:
        yield receiving
    finally:
        hanging.set()
        server.close()


@asynccontextmanager
async def delivery_worker(env: Crm, timeout: float = 5.0) -> AsyncIterator[DeliveryWorker]:
    sender = WebhookClient(private=True, timeout=timeout)
    worker = DeliveryWorker(env.database, SystemClock(), sender)
    try:
        yield worker
    finally:
        await worker.settle()


async def _write_as(env: Crm, actor: Actor, operation: Callable[..., Awaitable[Any]], *args: Any, **more: Any) -> Any:
    async with env.database.write(actor) as tx:
        return await operation(tx, *args, **more)


async def _subscribe(env: Crm, url: str, *kinds: str) -> Any:
    return await _write_as(env, SYSTEM, webhooks.subscribe, url, kinds, private=True)


async def _deliveries(env: Crm, hook: Any, **more: Any) -> list[Any]:
    async with env.database.read() as connection:
        return (await webhooks.deliveries(connection, hook["id"], **more))[0]


async def _make_due(env: Crm) -> None:
    """Make all waiting deliveries due now."""
    await env.pg.sql("UPDATE crm.deliveries SET due_at = now() - interval '1 s' WHERE status = 'waiting'")


async def _deliver(worker: DeliveryWorker) -> None:
    while await worker.step():
        pass
    await worker.settle()


async def test_each_change_is_sent_once_signed_and_without_its_values(env: Crm) -> None:
    await env.create("accounts", name="before the subscription")
    async with receiver(OK) as target, receiver(OK) as every_change, delivery_worker(env) as worker:
        hook = await _subscribe(env, target.url, "accounts", "contacts")
        await _subscribe(env, every_change.url)
        account = await env.create("accounts", name="Secret Ltd")
        tag = await env.create("tags", name=f"t{uuid4()}")
        await env.update("accounts", account, city="Köln", industry="Food")
        await _deliver(worker)
        await _deliver(worker)
        assert await _write_as(env, SYSTEM, create_deliveries) == 0, "the cursor has passed all changes"
        id_ = str(account["id"])
        assert target.changes == [("accounts", id_, 1), ("accounts", id_, 2)]
        assert sorted(every_change.changes) == sorted([*target.changes, ("tags", str(tag["id"]), 1)])
        last = json.loads(target.bodies[1])
        assert set(last["fields"]) >= {"city", "industry"}
        assert all(b"Secret" not in body and "Köln".encode() not in body for body in target.bodies)
        head = target.heads[1]
        assert head[":request"] == "POST /hook?x=1 HTTP/1.1"
        now = int(SystemClock().now().timestamp())
        assert verify_signature(hook["secret"], head["webhook-signature"], target.bodies[1], now)
        assert head["webhook-id"] != target.heads[0]["webhook-id"]
        rows = await _deliveries(env, hook)
        assert [(row["status"], row["answered"], row["attempts"]) for row in rows] == [("delivered", 204, 1)] * 2


async def test_standard_webhooks_signature_needs_a_renewed_secret(env: Crm) -> None:
    async with receiver(OK) as target, delivery_worker(env) as worker:
        hook = await _subscribe(env, target.url)
        await env.pg.sql("UPDATE crm.webhooks SET secret = 'whsec_old-secrets_are-not-base64'")
        standard = {"signing": "standard"}
        with pytest.raises(Invalid, match="not valid for Standard Webhooks"):
            await _write_as(env, SYSTEM, lambda tx: webhooks.change(tx, hook["id"], standard))
        renewed = await _write_as(env, SYSTEM, lambda tx: webhooks.new_secret(tx, hook["id"]))
        await _write_as(env, SYSTEM, lambda tx: webhooks.change(tx, hook["id"], standard))
        await env.create("accounts", name="A")
        await _deliver(worker)
        head, body = target.heads[0], target.bodies[0]
        at = int(head["webhook-timestamp"])
        expected = webhook_rules.signature_headers("standard", renewed["secret"], head["webhook-id"], at, body)
        assert (
            head["webhook-signature"] == expected["Webhook-Signature"].lower()
        )  # the test's receiver converts headers to lower case


async def test_failed_delivery_is_retried_under_its_id_until_it_is_dead(env: Crm) -> None:
    async with (
        receiver(b"HTTP/1.1 500 Oh\r\nContent-Length: 4\r\n\r\nno\x1b!", OK) as target,
        delivery_worker(env) as worker,
    ):
        hook = await _subscribe(env, target.url)
        await env.create("accounts", name="A")
        await _deliver(worker)
        (row,) = await _deliveries(env, hook)
        assert (row["status"], row["attempts"], row["answered"]) == ("waiting", 1, 500)
        assert row["error"].startswith("status 500")
        assert row["due_at"] > row["created_at"]
        await _deliver(worker)
        assert len(target.bodies) == 1, "the retry is not due yet"
        await _make_due(env)
        await _deliver(worker)
        assert len({head["webhook-id"] for head in target.heads}) == 1
        assert (await _deliveries(env, hook))[0]["status"] == "delivered"
        target.answers[:] = [b"HTTP/1.1 503 Busy\r\n\r\n"]
        await env.create("accounts", name="B")
        for _ in range(webhook_rules.ATTEMPTS + 2):
            await _deliver(worker)
            await _make_due(env)
        (dead,) = await _deliveries(env, hook, status="dead")
        assert dead["attempts"] == webhook_rules.ATTEMPTS
        assert len(target.bodies) == 2 + webhook_rules.ATTEMPTS
        target.answers[:] = [OK]
        again = await _write_as(env, SYSTEM, webhooks.resend, hook["id"], dead["id"])
        assert (again["status"], again["attempts"]) == ("waiting", 0)
        await _deliver(worker)
        assert await _deliveries(env, hook, status="dead") == []
        assert target.heads[-1]["webhook-id"] == str(dead["id"])


async def test_receiver_that_hangs_does_not_delay_others(env: Crm) -> None:
    async with delivery_worker(env, timeout=2 * HANG_S) as worker, receiver() as hangs, receiver(OK) as target:
        hook = await _subscribe(env, hangs.url)
        await _subscribe(env, f"http://127.0.0.1:{free_port()}/")
        await _subscribe(env, target.url)
        await env.create("accounts", name="A")
        async for _ in Polls("delivery"):
            await worker.step()
            if target.bodies and hangs.bodies:
                break
        assert len(target.bodies) == 1
        assert not any(each["error"] for each in await _deliveries(env, hook))


async def test_receiver_that_hangs_times_out(env: Crm) -> None:
    async with receiver() as hangs, delivery_worker(env, timeout=1) as worker:
        hook = await _subscribe(env, hangs.url)
        await env.create("accounts", name="A")
        await worker.step()
        await until(lambda: hangs.bodies, "request")
        await _write_as(env, SYSTEM, webhooks.change, hook["id"], {"active": False})
        await worker.settle()
        assert (await _deliveries(env, hook))[-1]["error"] == "no response within 1 s"


@pytest.mark.parametrize(
    ("answer", "expected_error"),
    [
        (b"HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:1/\r\n\r\n", "redirects are not followed"),
        (b"SSH-2.0-OpenSSH_9\r\n\r\n", "not HTTP"),
        (b"HTTP/1.1 200 OK\r\nX: " + b"y" * 200_000, "too long"),
        (b"HTTP/1.1 200 OK\r\nX: y\r\n", "closed before"),
        (b"", "closed before"),
        (b"HTTP/1.1 100 Continue\r\n\r\n" + b"HTTP/1.1 100 Continue\r\n\r\n" * 5000, ""),
    ],
)
async def test_invalid_response_is_not_a_delivery(env: Crm, answer: bytes, expected_error: str) -> None:
    async with receiver(answer) as target, delivery_worker(env) as worker:
        hook = await _subscribe(env, target.url)
        await env.create("accounts", name="A")
        await _deliver(worker)
        (row,) = await _deliveries(env, hook)
        assert row["status"] == "waiting"
        assert expected_error in row["error"]


async def test_410_is_final_and_large_response_bodies_are_ignored(env: Crm) -> None:
    async with receiver(b"HTTP/1.1 410 Gone\r\n\r\n") as gone, delivery_worker(env) as worker:
        large = b"HTTP/1.1 200 OK\r\nContent-Length: 99999999999\r\n\r\n" + b"x" * 1_000_000
        async with receiver(large) as chatty:
            one, two = await _subscribe(env, gone.url), await _subscribe(env, chatty.url)
            await env.create("accounts", name="A")
            await _deliver(worker)
            assert [row["status"] for row in await _deliveries(env, one)] == ["dead"]
            assert [row["status"] for row in await _deliveries(env, two)] == ["delivered"]
            assert await _write_as(env, SYSTEM, webhooks.resend_dead, one["id"]) == 1


async def test_private_addresses_are_refused_by_default() -> None:
    async with receiver(OK) as target:
        port = target.url.split(":")[2].partition("/")[0]
        sender = WebhookClient(timeout=3)
        for host in ("127.0.0.1", "localhost", "[::1]", "0.0.0.0", "2130706433", "0x7f.1", "127.1"):
            answer = await sender.post(f"https://{host}:{port}/", b"{}", {})
            assert answer.status == 0, host
            assert "private network" in answer.error or "cannot connect" in answer.error, answer
        assert (await sender.post(target.url, b"{}", {})).error.startswith("the URL must begin with https")
        assert target.bodies == []


async def test_the_checked_address_is_used_and_the_name_is_looked_up_once(monkeypatch: pytest.MonkeyPatch) -> None:
    look_up, names = socket.getaddrinfo, []

    def changing(host: str, *more: Any) -> Any:
        names.append(host)
        return look_up("127.0.0.2" if host == "hook.invalid" and names.count(host) > 1 else "127.0.0.1", *more)

    async with receiver(OK) as target:
        monkeypatch.setattr(socket, "getaddrinfo", changing)
        answer = await WebhookClient(private=True).post(target.url.replace("127.0.0.1", "hook.invalid"), b"{}", {})
    assert answer.taken
    assert target.heads[0]["host"].startswith("hook.invalid:")
    assert names.count("hook.invalid") == 1


async def test_untrusted_certificate_is_refused(tmp_path: Path) -> None:
    tls, trusting = _certificate(tmp_path)
    async with receiver(OK, tls=tls) as target:
        url = target.url.replace("http://127.0.0.1", "https://localhost")
        for client, expected_error in ((ssl.create_default_context(), "TLS error"), (trusting, "")):
            sender = WebhookClient(private=True, timeout=3, tls=client)
            answer = await sender.post(url, b"{}", {})
            assert answer.error.startswith(expected_error), answer
            assert answer.taken == (expected_error == "")
    assert len(target.bodies) == 1


def _certificate(folder: Path) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """A server context for localhost, and a client context that trusts its certificate."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "localhost")])
    now = SystemClock().now()
    made = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, now - timedelta(1), now + timedelta(1))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = made.public_bytes(serialization.Encoding.PEM)
    secret = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    (folder / "both.pem").write_bytes(secret + pem)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(folder / "both.pem")
    return server, ssl.create_default_context(cadata=pem.decode())


async def test_webhooks_are_managed_by_administrators_and_versioned(env: Crm) -> None:
    with pytest.raises(Forbidden):
        await _write_as(env, EMPLOYEE, webhooks.subscribe, "https://example.com/")
    for wrong in ({"url": "http://example.com/"}, {"kinds": ["nonsense"]}, {"description": "a\nb"}):
        with pytest.raises(Invalid):
            await _write_as(env, SYSTEM, webhooks.subscribe, **{"url": "https://example.com/", **wrong})
    hook = await _write_as(env, SYSTEM, webhooks.subscribe, "https://example.com/")
    changed = await _write_as(env, SYSTEM, webhooks.change, hook["id"], {"kinds": ["tags"]}, 1)
    assert (changed["version"], changed["kinds"], "secret" in changed) == (2, ["tags"], False)
    with pytest.raises(Stale):
        await _write_as(env, SYSTEM, webhooks.change, hook["id"], {"active": False}, 1)
    fresh = await _write_as(env, SYSTEM, webhooks.new_secret, hook["id"])
    assert fresh["secret"] != hook["secret"]
    async with env.database.read() as connection:
        assert [row["id"] for row in await webhooks.subscriptions(connection)] == [hook["id"]]
        with pytest.raises(NotFound):
            await webhooks.deliveries(connection, uuid4())
    with pytest.raises(NotFound):
        await _write_as(env, SYSTEM, webhooks.resend, hook["id"], uuid4())
    await _write_as(env, SYSTEM, webhooks.unsubscribe, hook["id"])
    await env.pg.sql(
        "INSERT INTO crm.webhooks (id, url, kinds, secret) SELECT gen_random_uuid(), 'x', '{}', '' FROM"
        " generate_series(1, 50)"
    )
    with pytest.raises(Conflict):
        await _write_as(env, SYSTEM, webhooks.subscribe, "https://example.com/")


async def test_two_workers_send_each_delivery_once_and_deliveries_are_paged(env: Crm) -> None:
    async with receiver(OK) as target, delivery_worker(env) as one, delivery_worker(env) as two:
        hook = await _subscribe(env, target.url, "tags")
        for _ in range(45):
            await env.create("tags", name=f"t{uuid4()}")
        await asyncio.gather(_deliver(one), _deliver(two))
        await asyncio.gather(_deliver(one), _deliver(two))
        assert len(target.changes) == len(set(target.changes)) == 45
        seen, after = [], None
        async with env.database.read() as connection:
            while True:
                rows, _, after = await webhooks.deliveries(connection, hook["id"], after=after, limit=20)
                seen += [row["id"] for row in rows]
                if after is None:
                    break
        assert len(set(seen)) == len(seen) == 45
