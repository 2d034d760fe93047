"""An application with a role of its own, and a role for Threefold that cannot read its tables."""

from __future__ import annotations

import re

from tests.support.postgres.cluster import PASSWORD
from tests.support.sites.protect_process import Site
from tests.support.undo.server import commit

ROLE = "café shop"
SECRET = "pä ss'\\wört€"
_SCHEMA = f"""
    CREATE ROLE "{ROLE}" LOGIN PASSWORD $${SECRET}$$;
    CREATE ROLE backup LOGIN REPLICATION PASSWORD '{PASSWORD}' IN ROLE pg_monitor;
    CREATE ROLE clerk LOGIN PASSWORD 'of the clerk';
    CREATE SCHEMA app AUTHORIZATION "{ROLE}";
    SET ROLE "{ROLE}";
    CREATE TABLE app.customers (id int PRIMARY KEY, name text);
    CREATE TABLE app.orders (id int PRIMARY KEY, customer int REFERENCES app.customers ON DELETE CASCADE);
    INSERT INTO app.customers SELECT n, 'Customer ' || n FROM generate_series(1, 50) n;
    INSERT INTO app.orders SELECT n, n % 50 + 1 FROM generate_series(1, 400) n"""


async def create_application(here: Site) -> None:
    await commit(here.primary.dsn(), _SCHEMA)


def as_own_role(here: Site) -> dict[str, str]:
    """The variables with which a command has only the rights that `threefold up --admin` gives."""
    return {"THREEFOLD_SYSTEM__DSN": re.sub(r"user=\S+", "user=backup", here.login())}


async def delete_five_customers(here: Site) -> str:
    """Deletes them with their 40 orders, and returns the transaction."""
    first = "SELECT id FROM app.customers ORDER BY id LIMIT 5"
    return await commit(here.primary.dsn(), f"DELETE FROM app.customers WHERE id IN ({first})")


async def customers(here: Site) -> int:
    return (await here.primary.sql("SELECT count(*) FROM app.customers"))[0][0]


def files_with_secret(here: Site) -> list[str]:
    """Searches the logs, the jobs and the audit for the password's ASCII part, which no encoding changes."""
    files = (each for each in here.home.rglob("*") if each.is_file() and "past" not in each.parts)
    return [str(each) for each in files if re.search(rb"ss'\\+w|ss%27", each.read_bytes())]
