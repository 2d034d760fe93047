"""Runs an emergency desk on a machine that no disaster reaches, and reads what it has received."""

from __future__ import annotations

import json
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg

from tests.support.crm.smtp_server import smtp_server
from tests.support.server_certificates import self_signed
from tests.system.life.machine import DISK, RESULT, Machine

_HOST = "desk.test"
URL = f"https://{_HOST}:8443"
_SILENCE = "10s"
_PRESENT = "SELECT email FROM crm.contacts WHERE deleted_at IS NULL"


class Desk:
    """The machines that are switched on after this object is made resolve the desk's name and trust its certificate."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.sheet_option = ""  # what the site's recovery sheet adds to `init`
        self.allowed: set[int] = set()  # the customers that production has had while it could reach the desk
        self.silent_since = 0.0  # the last heartbeat before production's present outage
        self._folder = machine.disk / "dr"
        self._database_port = 0
        self._closing = ExitStack()
        now = datetime.now(UTC)
        certificate, key = self_signed(now - timedelta(days=1), now + timedelta(days=90), [_HOST])
        (machine.disk / "fullchain.pem").write_bytes(certificate)
        (machine.disk / "privkey.pem").write_bytes(key)
        machine.publish(_HOST, certificate)

    def set_up(self) -> None:
        """Takes the first step of docs/howto/emergency-desk.md. The mail server and the stores are on this machine."""
        self.machine.power_on()
        with self.machine.network():
            inbox = self._closing.enter_context(smtp_server())
        created = self.machine.threefold(
            f"init {DISK}/dr --desk {URL} --tls-certificate fullchain.pem --tls-key privkey.pem --company Shop "
            f"--administrator ada@example.com --sender support@example.com --smtp-server 127.0.0.1:{inbox.port}"
        ).result()
        self._database_port = created["primary_port"]
        settings = self._folder / "threefold.toml"
        settings.write_text(settings.read_text().replace("[desk]", f'[desk]\nsilence = "{_SILENCE}"'))
        up = self.machine.threefold(f"up {DISK}/dr")
        if not up.prints(RESULT):
            raise up.failure()

    def secret(self, name: str) -> str:
        return (self._folder / "secrets" / name).read_text().strip()

    def state(self) -> dict[str, Any]:
        """Returns what the desk knows of its site's heartbeats and feeds."""
        return json.loads((self._folder / "crm/desk.json").read_text())

    def customers(self) -> set[int]:
        """Returns the ids of the customers that a notice would reach. Each has the address ID@example.com."""
        return {int(address.partition("@")[0]) for address in self._column(_PRESENT)}

    def ever_received(self, ids: set[int]) -> set[int]:
        """Returns those of the ids that any feed has brought. The desk keeps the hash of a removed customer's id."""
        query = "SELECT id FROM unnest(%s::int[]) id JOIN crm.desk_customers ON source_hash = crm.desk_hash(id::text)"
        return set(self._column(query, list(ids)))

    def close(self) -> None:
        self.machine.power_off()
        self._closing.close()

    def _column(self, query: str, *parameters: object) -> list[Any]:
        login = {"user": "postgres", "password": self.secret("postgres.password"), "dbname": "crm"}
        with self.machine.network(), psycopg.connect(host="127.0.0.1", port=self._database_port, **login) as connection:
            return [value for (value,) in connection.execute(query, parameters)]
