"""A drill's checks of the CRM that comes with Threefold, and of the contact centre's plan.

The real `threefold crm serve` runs on the copy with settings of its own: no mail server, no stores, and an empty
erasure ledger in the drill's folder. Its webhooks are switched off in the copy. The telephone system is not contacted.

The contact centre's part is judged from the export of the CRM's plan. A check of that part that does not pass is a
deviation. It does not fail the drill, because the recovery has worked.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import socket
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.features.drill.commands import RunningCommand, private_home, running
from threefold.features.drill.drill_copy import DrillCopy, DrillLogin, rows_of
from threefold.features.drill.drill_result import DrillCheck
from threefold.features.drill.sandbox import Sandbox
from threefold.features.drill.setup import PlanExport
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.process.child_process import python_command
from threefold.protect.components import Components
from threefold_crm.edge.device_client import DeviceClient
from threefold_crm.edge.invitations import first_administrator
from threefold_crm.emergency_desk import absent_people
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.readiness.damage.estimates import figures
from threefold_crm.readiness.incidents.incidents import open_by_hand
from threefold_crm.readiness.outreach.audience import count_reachable
from threefold_crm.readiness.plan.plan_reading import export_plan, seats
from threefold_crm.sql.crm_database import Database

_POLL_S: Final = 0.05
_QUIET: Final = {
    "crm.webhooks": "UPDATE crm.webhooks SET active = false",
    "edge.settings": "DELETE FROM edge.settings WHERE name = 'read-only'",
}


def contact_centre_checks(
    plan: Mapping[str, Any], stored: Mapping[str, Any] | None, *, seats: int, reachable: Mapping[str, int]
) -> tuple[DrillCheck, ...]:
    """Check in a drill that the recovered plan, scripts, seats and customers would serve a contact centre.

    ``plan`` is the plan of the recovered copy, and ``stored`` that of the stores.
    """
    findings = " ".join(plan["findings"])
    return (
        _approval(plan),
        DrillCheck("The plan is complete", not findings, findings or "nothing is missing, and nothing has ended"),
        _stored(plan, stored),
        _scripts(plan),
        DrillCheck(
            "Extra seats are prepared", bool(seats), f"seats with a login: {seats}" if seats else "the plan has none"
        ),
        _customers(reachable),
    )


def _approval(plan: Mapping[str, Any]) -> DrillCheck:
    name = "The plan is approved"
    if not plan["version"]:
        return DrillCheck(name, passed=False, detail="it was never approved")
    changed = plan["changed_since_approval"]
    return DrillCheck(name, not changed, f"version {plan['version']}{', but changed since then' if changed else ''}")


def _stored(plan: Mapping[str, Any], stored: Mapping[str, Any] | None) -> DrillCheck:
    name = "The plan is in the stores"
    if stored is None:
        return DrillCheck(name, passed=False, detail="none was found; `threefold plan serve` keeps it there")
    if stored["version"] != plan["version"]:
        detail = f"the stores have version {stored['version']}, and the database has version {plan['version']}"
        return DrillCheck(name, passed=False, detail=detail)
    return DrillCheck(name, passed=True, detail="it can be read without the database")


def _scripts(plan: Mapping[str, Any]) -> DrillCheck:
    scripts = plan["scripts"].values()
    covered, count = sum(map(bool, scripts)), sum(map(len, scripts))
    detail = f"approved scripts: {count}, for {covered} of {len(scripts)} scenarios"
    return DrillCheck("Each scenario has an approved script", covered == len(scripts), detail)


def _customers(counts: Mapping[str, int]) -> DrillCheck:
    detail = (
        f"{counts['will_be_told']:,} of {counts['affected']:,} by e-mail; opted out: {counts['opted_out']:,}; without "
        f"an address: {counts['no_address']:,}. No message was sent"
    )
    return DrillCheck("Customers can be told", bool(counts["will_be_told"]) or not counts["affected"], detail)


@dataclass(frozen=True, slots=True)
class CrmChecks:
    """A `CrmPart`. ``dsn``: that of [crm], of which only the names of the database and the role are used."""

    parts: Components
    dsn: str
    sandbox: Sandbox
    timeout_s: float

    @property
    def database(self) -> str:
        named = conninfo_to_dict(self.dsn)
        return str(named.get("dbname") or named.get("user") or "")

    async def check_application(self, copy: DrillCopy, say: Callable[[str], None]) -> tuple[DrillCheck, ...]:
        login = await self._login(copy)
        async with copy.session(self.database) as connection:
            for table, statement in _QUIET.items():
                if await rows_of(connection, "SELECT WHERE to_regclass(%s) IS NOT NULL", table):
                    await connection.execute(statement)
        home, address = private_home(copy.workspace), f"127.0.0.1:{_free_port()}"
        url = f"http://localhost:{address.rpartition(':')[2]}"
        config = _write_settings(home, make_conninfo("", **copy.address(login)), address, url)
        arguments = python_command("threefold", "crm", "serve", "--config", str(config))
        restriction = self.sandbox.for_client(copy.workspace.path)
        with running(
            arguments, copy.workspace, {"PGPASSWORD": login.password}, cwd=home, before_exec=restriction
        ) as crm:
            visit = _Visit(self, DeviceClient(url, self.parts.clock), crm, copy.conninfo(login))
            checks = await self._in_turn(
                ("The CRM starts", visit.start),
                ("A device logs in", visit.log_in),
                ("The CRM reads", visit.read),
                ("The CRM writes", visit.write),
            )
            say(crm.output.strip())
        return checks

    async def check_contact_centre(
        self, copy: DrillCopy, stored: PlanExport | None
    ) -> tuple[PlanExport, tuple[DrillCheck, ...]]:
        conninfo = copy.conninfo(await self._login(copy))
        async with Database(conninfo, self.parts.clock, size=2) as database, database.read() as connection:
            plan = await export_plan(connection)
            seat_count, reachable = len(await seats(connection)), await count_reachable(connection)
            rehearsal = await _rehearse_day(database) if self.parts.settings.desk.here else ()
        return plan, (*contact_centre_checks(plan, stored, seats=seat_count, reachable=reachable), *rehearsal)

    async def _login(self, copy: DrillCopy) -> DrillLogin:
        user = conninfo_to_dict(self.dsn).get("user")
        return await copy.login(self.database, str(user) if user else None)

    async def _in_turn(self, *actions: tuple[str, Callable[[], Awaitable[str]]]) -> tuple[DrillCheck, ...]:
        """Run the actions until one fails."""
        checks, clock = [], self.parts.clock
        for name, action in actions:
            began = clock.monotonic()
            try:
                async with asyncio.timeout(self.timeout_s):
                    passed, detail = True, await action()
            except ThreefoldError as error:
                passed, detail = False, error.message
            except TimeoutError:
                passed, detail = False, f"it took longer than {self.timeout_s:g} s"
            checks.append(DrillCheck(name, passed, detail, clock.monotonic() - began))
            if not passed:
                break
        return tuple(checks)


@dataclass(frozen=True, slots=True)
class _Visit:
    """What an administrator does with a new device. Each action returns its result, or raises a ThreefoldError."""

    checks: CrmChecks
    device: DeviceClient
    crm: RunningCommand
    conninfo: str

    async def start(self) -> str:
        while await self.crm.wait(self.checks.parts.clock, _POLL_S) is None:
            with suppress(Unavailable):
                await asyncio.to_thread(self.device.ask, "GET", "/readyz")
                return "on the copy, without mail servers, stores and webhooks"
        last_lines = "; ".join(self.crm.output.strip().splitlines()[-2:])
        raise Unavailable(f"it ended with exit code {self.crm.process.returncode}: {last_lines}")

    async def log_in(self) -> str:
        email = f"drill-{secrets.token_hex(4)}@example.com"
        async with Database(self.conninfo, self.checks.parts.clock, size=2) as database:
            token = await first_administrator(database, name="Drill", email=email, again=True)
        await asyncio.to_thread(self.device.enrol, f"#{token}", "The drill's device")
        return "a new administrator enrolled it with an invitation"

    async def read(self) -> str:
        for target in ("contacts?limit=20", "accounts?limit=20", "queries?limit=20", "queue"):
            await asyncio.to_thread(self.device.ask, "GET", f"/api/v1/{target}")
        return "the lists of contacts, accounts and queries, and the queue"

    async def write(self) -> str:
        name = f"Drill {secrets.token_hex(4)}"
        made = await asyncio.to_thread(self.device.ask, "POST", "/api/v1/accounts", {"name": name})
        found = await asyncio.to_thread(self.device.ask, "GET", f"/api/v1/accounts/{made.json()['id']}")
        if found.json()["name"] != name:
            raise Unavailable("the new account came back with another name")
        return "a new account was saved and read back"


async def _rehearse_day(database: Database) -> tuple[DrillCheck, ...]:
    """Open an exercise on the copy of an emergency desk, and look at its steps, its estimate and its people."""
    async with database.write(SYSTEM) as tx:
        exercise = await open_by_hand(tx, "site-lost", began_at=tx.now - timedelta(days=1), exercise=True)
        steps = await tx.connection.execute("SELECT FROM crm.incident_steps WHERE incident_id = %s", [exercise["id"]])
        damage = await figures(tx.connection, exercise["id"])
        absent = absent_people.in_words(await absent_people.listed(tx.connection))
    checks = [DrillCheck("An incident gets its steps", steps.rowcount > 0, f"steps for a lost site: {steps.rowcount}")]
    if damage["available"]:  # a help desk has no orders, which is no shortcoming
        checks.append(
            DrillCheck("The damage is estimated", passed=True, detail=f"a day without the site: {damage['text']}")
        )
    checks.append(DrillCheck("Employees have signed in", not absent, absent or "each one within half a year"))
    return tuple(checks)


def _write_settings(folder: Path, dsn: str, listen: str, url: str) -> Path:
    values = {"dsn": dsn, "listen": listen, "public_url": url, "erasures": "erasures.jsonl", "connections": 4}
    lines = [f"{name} = {json.dumps(value, ensure_ascii=False)}" for name, value in values.items()]
    config = folder / "crm.toml"
    config.write_text("\n".join(["[crm]", *lines, ""]), encoding="utf-8")
    return config


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])
