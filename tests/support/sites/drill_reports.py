"""Results of drills, and machines that keep their reports in three real storage servers."""

from __future__ import annotations

import asyncio
import os
from base64 import b64encode
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from itertools import count
from pathlib import Path

from tests.support.ports import free_port
from tests.support.processes import Storage
from tests.support.service.command import Done, threefold, write_secret
from threefold.features.drill import drill_result as facts
from threefold.features.drill.drill_result import DrillCheck, DrillResult
from threefold.features.drill.reports.archive import KeptReport, ReportArchive
from threefold.features.drill.reports_wiring import archive_of
from threefold.protect.components import open_parts
from threefold.settings.sections.sections import load

MASTER = bytes(range(32))
_IDS = count()


def drill_result(outcome: facts.Outcome = "passed", days_ago: float = 0, recovery_s: float = 42.0) -> DrillResult:
    began = (datetime.now(UTC) - timedelta(days=days_ago)).replace(microsecond=0)
    at, output = began.isoformat(), "restored 12 files\n<script>alert(1)</script>\n"
    digest = sha256(output.encode()).hexdigest()
    steps = (
        facts.DrillStep("recover", "Recover the newest state", at, recovery_s, "passed", output, digest),
        facts.DrillStep("application", "Check the application", at, 1.5, outcome, output, digest),
    )
    return DrillResult(
        id=f"{began:%Y%m%dT%H%M%SZ}-{next(_IDS):04x}",
        outcome=outcome,
        began_at=at,
        ended_at=(began + timedelta(minutes=1)).isoformat(),
        scope=facts.DrillScope(
            "crm", "default", "dr-1", ("S1", "S2", "S3"), ("crm",), 18, "0.1.0", "7", "Łucja Żak", at
        ),
        criteria=facts.Criteria("The main site is flooded.", at, 900, 0, "the plan", ("Every check passes.",)),
        participants=(facts.Participant("Lead of the board", "Ada Admin"),),
        failure=None if outcome == "passed" else facts.DrillFailure("application", "the login was refused", "check it"),
        estimate=facts.Estimate(60, 2**30, 2**34, 2**28, 0.02, "USD"),
        steps=steps,
        phases=(facts.Phase("restore", "Restore the snapshot", recovery_s),),
        recovery_seconds=recovery_s,
        recovery_point=facts.ReachedPoint(
            "snap-1", at, "0/5000100", "0/5000100", at, 4096, 31, (facts.Write("0/50000F0", at, 771),), 0, (), 0.0
        ),
        integrity=facts.IntegrityResult(
            (DrillCheck("Foreign keys", True, "14 constraints hold", 0.2),),
            (facts.TableResult("crm", "crm.contacts", 12345, "9f" * 16),),
            (facts.ForeignKeyResult("crm", "orders", "orders_customer", "customers", 2, False),),
        ),
        application=(DrillCheck("Log in, read and write", outcome == "passed", "as the owner"),),
        contact_centre=(DrillCheck("Customers can be reached", True, "311 by e-mail"),),
        isolation=facts.Isolation(("No network route",), (DrillCheck("Connection to the primary", True, "refused"),)),
        clean_up=(DrillCheck("The copy is removed", True),),
        cost=facts.DrillCost((facts.StoreUse("S1", 40, 2**28, 0, 0.02),), 0.02, "USD", 2**30, "list prices"),
        deviations=(facts.Deviation("The partner agreement has ended.", "Emil Employee", "2031-01-25"),),
        objectives=(facts.Objective("Recovery time", "15 min", f"{recovery_s} s", True),),
    )


@contextmanager
def storage_servers(home: Path) -> Iterator[list[Storage]]:
    stores = [Storage(name, home / name, home / f"{name}.log") for name in ("S1", "S2", "S3")]
    for store in stores:
        store.start()
    try:
        for store in stores:
            asyncio.run(store.ready())
        yield stores
    finally:
        for store in stores:
            store.kill()


class Machine:
    """Settings and a key file in ``home``. Machines with the same ``prefix`` share their reports."""

    def __init__(self, home: Path, stores: list[Storage], prefix: str, *, more: str = "") -> None:
        home.mkdir(parents=True, exist_ok=True)
        self.home, self.config, self.reports = home, home / "threefold.toml", home / "drills/crm"
        self._stores, self._prefix, self._more = stores, prefix, more
        write_secret(home / "master.key", b64encode(MASTER).decode())
        self.connect()

    def connect(self, *, reachable: bool = True) -> None:
        text = '[system]\nname = "crm"  # ours\ndsn = "host=127.0.0.1"\n[keys]\nmaster = "file:master.key"\n'
        for store in self._stores:
            write_secret(self.home / f"{store.name}.id", store.name)
            write_secret(self.home / f"{store.name}.secret", f"the secret of {store.name}")
            text += f"""[[store]]
name = "{store.name}"
url = "s3://crm-dr/{self._prefix}"
endpoint = "http://127.0.0.1:{store.port if reachable else free_port()}"
access_key_id = "file:{store.name}.id"
secret_access_key = "file:{store.name}.secret"
provider = "own-{store.name}"
"""
        self.config.write_text(text + self._more)

    @asynccontextmanager
    async def archive(self) -> AsyncIterator[ReportArchive]:
        async with open_parts(load(self.config)) as parts:
            yield archive_of(parts)

    async def keep(self, result: DrillResult | None = None) -> KeptReport:
        async with self.archive() as archive:
            return await archive.keep(result or drill_result())

    def drill(self, *arguments: str | os.PathLike[str]) -> Done:
        return threefold("drill", *map(str, arguments), "--config", self.config)

    def public_key(self, name: str = "drills.pem") -> Path:
        (self.home / name).write_text(self.drill("public-key").stdout)
        return self.home / name
