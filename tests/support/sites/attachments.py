"""A site whose application keeps attachments in a folder, and commits that wait for the files agent."""

from __future__ import annotations

import hashlib

from tests.support.sites.protect_process import Site

SCHEMA = """
CREATE SCHEMA shop; ALTER DATABASE postgres SET search_path = shop;
CREATE TABLE shop.customers (id int PRIMARY KEY);
CREATE TABLE shop.attachments (
    path text PRIMARY KEY, customer int REFERENCES shop.customers ON DELETE CASCADE, size int, sha1 text)"""
WAITS = {"synchronous_standby_names": "FIRST 2 (threefold, threefold_files)"}
SETTINGS = """
[[files]]
name = "attachments"
path = "uploads"
database = "postgres"
references = "SELECT path, size, sha1 FROM attachments"
"""


async def protect_files(here: Site) -> None:
    """The settings have to contain `SETTINGS`, and those of PostgreSQL `WAITS`: ALTER SYSTEM cannot override them."""
    (here.home / "uploads").mkdir()
    here.run("files", "run", log="files")
    await here.primary.sql(SCHEMA)
    await here.primary.sql("INSERT INTO customers VALUES (0)")


async def attach(here: Site, customer: int, path: str, content: bytes, *, checksum: bool = True) -> None:
    """Writes the file, and then its row."""
    file = here.home / "uploads" / path
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content)
    await here.primary.sql(
        """WITH customer AS (INSERT INTO customers VALUES (%s) ON CONFLICT DO NOTHING)
        INSERT INTO attachments VALUES (%s, %s, %s, %s)
        ON CONFLICT (path) DO UPDATE SET size = excluded.size, sha1 = excluded.sha1""",
        (customer, path, customer, len(content), hashlib.sha1(content).hexdigest() if checksum else None),
    )
