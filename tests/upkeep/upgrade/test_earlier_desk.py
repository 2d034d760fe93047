"""A site is upgraded before its emergency desk, which release 0.4.0 has set up and still runs."""

from __future__ import annotations

from pathlib import Path

import psycopg
import pytest

from tests.support.docs.terminal import UP, Terminal, terminal
from tests.support.ports import free_port
from tests.support.sites.upgrading import earlier_build
from threefold.settings.home import Home

pytestmark = pytest.mark.slow
RELEASED = "90cd29f3"
AT_SITE = "--config site/threefold.toml"
CUSTOMERS = """
    INSERT INTO crm.contacts (id, full_name, email)
    VALUES (gen_random_uuid(), 'Ida Lind', 'ida@example.com'), (gen_random_uuid(), 'Odd Vik', 'odd@example.com')"""
# Once its telephone number is "?", a customer has no id, and so is invalid.
QUERIES = """
[desk]
customers = '''SELECT CASE WHEN phone <> '?' THEN id END AS id, full_name AS name, email FROM crm.contacts
    WHERE email IN ('ida@example.com', 'odd@example.com')'''
orders = ""
"""


async def succeeds(shell: Terminal, command: str) -> str:
    typed = await shell.run(command)
    assert typed.code == 0, typed.output
    return typed.output


def run_sql(folder: Path, statement: str) -> list[tuple]:
    with psycopg.connect(Home.at(folder).crm_conninfo(), autocommit=True) as crm:
        cursor = crm.execute(statement)
        return cursor.fetchall() if cursor.description else []


def names_at(desk: Path) -> list[str]:
    return sorted(name for (name,) in run_sql(desk, "SELECT full_name FROM crm.contacts WHERE deleted_at IS NULL"))


async def test_an_invalid_customer_stays_at_the_desk_before_and_after_its_upgrade() -> None:
    url = f"http://localhost:{free_port(9)}"
    mail = f"--administrator a@example.com --company A --sender s@example.com --smtp-server 127.0.0.1:{free_port()}"
    async with terminal() as shell:
        site, desk = shell.home / "site", shell.home / "desk"
        released = f"PYTHONPATH={earlier_build(RELEASED, shell.home)} threefold"
        await succeeds(shell, f"{released} init desk --desk {url} {mail}")
        earlier_desk = await shell.start(f"{released} up desk", UP)
        await succeeds(shell, f"threefold init site --port {free_port(9)}")
        with (site / "threefold.toml").open("a") as settings:
            settings.write(QUERIES)
        await shell.start("threefold up site", UP)
        run_sql(site, CUSTOMERS)
        shell.variable("DESK_KEY", (desk / "secrets/desk.key").read_text())
        await succeeds(shell, f"threefold desk connect {url} {AT_SITE}")
        assert names_at(desk) == ["Ida Lind", "Odd Vik"]

        run_sql(site, "UPDATE crm.contacts SET phone = '?' WHERE full_name = 'Odd Vik'")
        run_sql(site, "UPDATE crm.contacts SET full_name = 'Ida Berg' WHERE full_name = 'Ida Lind'")
        refused = await shell.run(f"threefold desk feed {AT_SITE}")
        assert refused.code
        assert "this desk would remove them" in refused.output
        assert names_at(desk) == ["Ida Lind", "Odd Vik"]

        await earlier_desk.interrupt()
        await shell.start("threefold up desk", UP)
        await succeeds(shell, f"threefold desk feed {AT_SITE}")
        assert names_at(desk) == ["Ida Berg", "Odd Vik"]
