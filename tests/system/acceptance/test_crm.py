"""The CRM of `threefold up`: its links enrol devices, and a recovery restores files, but no erased customers."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from typing import Any

import psycopg
import pytest

from tests.support import forked
from tests.support.command_line import last_line, place, threefold
from tests.support.crm.edge_client import Client
from tests.support.ports import free_port
from threefold.settings.home import Home

__all__ = ["place"]  # the fixture
PASSWORD = "a sentence to sign in with"


@contextmanager
def serving(*arguments: str, **environment: str) -> Iterator[dict[str, Any]]:
    """Starts the process, waits for its first output, and stops it afterwards."""
    process = forked.Popen(
        [sys.executable, "-m", "threefold", *arguments, "--json"],
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, **environment},
    )
    assert process.stdout is not None
    try:
        answer = next(found for line in process.stdout if (found := json.loads(line))["type"] in {"result", "error"})
        assert answer["type"] == "result", answer
        yield answer
    finally:
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=60)


def entered(url: str, link: str) -> Client:
    client = Client(url)
    answer = client.enrol(link.partition("#")[2], password=PASSWORD)
    assert answer.status == 201, answer.json()
    return client


@pytest.mark.slow
def test_erased_customer_stays_erased_after_a_recovery(place: Path) -> None:
    threefold("init", "crm", "--port", str(free_port(10)), cwd=place)
    home = Home.at(place / "crm")
    config = str(home.config)
    with serving("up", str(home.folder)) as up:
        url = up["crm"]["url"]
        employee = entered(url, up["crm"]["links"]["administrator"])
        customer = entered(url, up["crm"]["links"]["customer"])
        contact = customer.who["user"]["contact_id"]

        # A link enrols one device.
        assert Client(url).enrol(up["crm"]["links"]["customer"].partition("#")[2], password=PASSWORD).status == 410

        said = {"subject": "The printer sings", "body": "At night."}
        reported = customer.post("/api/v1/queries", said, key="one").json()
        assert customer.post("/api/v1/queries", said, key="one").json() == reported
        found = employee.get("/api/v1/queries?subject=The%20printer%20sings").json()["items"]
        assert [row["id"] for row in found] == [reported["id"]]
        assert customer.get("/api/v1/accounts").status == 404

        manual = random.Random(25).randbytes(25 * 2**20)
        product = employee.get("/api/v1/products").json()["items"][0]["id"]
        octets = {"Content-Type": "application/octet-stream"}
        file = employee.request("POST", f"/api/v1/products/{product}/attachments", manual, headers=octets).json()

        before = _lsn(home)
        erased = employee.post(f"/api/v1/contacts/{contact}/erasure", {"reason": "asked by letter"})
        assert erased.status == 200, erased.json()
        name = employee.get(f"/api/v1/contacts/{contact}").json()["full_name"]
        assert name == "Erased person"
        assert customer.get("/api/v1/me").status in {401, 403}
        proved = threefold("crm", "verify-log", "--json", "--config", config)
        assert proved.returncode == 0, proved.stdout
        assert last_line(proved)["sound"]

        # To the moment before the erasure: only the erasure ledger contains it.
        port = free_port()
        into = str(place / "recovered")
        done = threefold("recover", "--to", before, "--into", into, "--start", "--port", str(port), "--config", config)
        assert done.returncode == 0, done.stderr
        assert home.settings.crm is not None
        dsn = f"host=127.0.0.1 port={port} user=crm dbname=crm"
        try:
            with psycopg.connect(f"{dsn} password={home.secret('crm.password')}") as recovered:
                assert _name(recovered, contact) != "Erased person"
                crm_port = free_port()
                elsewhere = f"127.0.0.1:{crm_port}"
                with serving("crm", "serve", "--config", config, "--listen", elsewhere, THREEFOLD_CRM__DSN=dsn) as crm:
                    assert crm["listening"] == elsewhere
                    reader = employee.twin()
                    reader.connect = ("127.0.0.1", crm_port)
                    download = reader.get(f"/files/{file['id']}")
                    reader.close()
                    assert sha256(download.body).digest() == sha256(manual).digest(), download.status
                assert _name(recovered, contact) == "Erased person"

                # Verification detects a change that bypassed the CRM.
                with psycopg.connect(
                    f"host=127.0.0.1 port={port} user=postgres dbname=crm",
                    password=home.secret("postgres.password"),
                    autocommit=True,
                ) as owner:
                    owner.execute("ALTER TABLE crm.products DISABLE TRIGGER USER")
                    cheap = "UPDATE crm.products SET price_cents = 1 WHERE sku = (SELECT min(sku) FROM crm.products)"
                    owner.execute(cheap)
                    owner.execute("ALTER TABLE crm.products ENABLE TRIGGER USER")
            tampered = threefold("crm", "verify-log", "--config", config, THREEFOLD_CRM__DSN=dsn)
            assert tampered.returncode == 1
            assert "do not match their history: 1" in tampered.stderr
        finally:
            pid = int((place / "recovered" / "postmaster.pid").read_text().splitlines()[0])
            os.kill(pid, signal.SIGQUIT)


def _lsn(home: Home) -> str:
    with psycopg.connect(home.crm_conninfo()) as connection:
        row = connection.execute("SELECT pg_current_wal_insert_lsn()::text").fetchone()
    assert row is not None
    return str(row[0])


def _name(connection: psycopg.Connection[Any], contact: str) -> str:
    row = connection.execute("SELECT full_name FROM crm.contacts WHERE id = %s", (contact,)).fetchone()
    connection.rollback()
    assert row is not None
    return str(row[0])
