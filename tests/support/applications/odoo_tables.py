"""Tables and folders in the shape of Odoo's, for the tests that need no running Odoo."""

from __future__ import annotations

import hashlib
from pathlib import Path

from tests.support.postgres.cluster import Cluster

_TABLES = """CREATE TABLE res_company (); CREATE TABLE ir_config_parameter ();
    CREATE TABLE ir_attachment (id serial PRIMARY KEY, store_fname text, file_size int, checksum text)"""


async def create_database(primary: Cluster, filestore: Path, database: str) -> Path:
    """Creates a database with one attachment, and returns its file."""
    await primary.sql(f"CREATE DATABASE {database}")
    await primary.sql(_TABLES, dbname=database)
    return await attach(primary, filestore, database, f"the first file of {database}")


async def attach(primary: Cluster, filestore: Path, database: str, content: str) -> Path:
    checksum = hashlib.sha1(content.encode()).hexdigest()
    name = f"{checksum[:2]}/{checksum}"
    file = filestore / database / name
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(content)
    await primary.sql(
        f"INSERT INTO ir_attachment VALUES (DEFAULT, '{name}', {len(content)}, '{checksum}')", dbname=database
    )
    return file


def add_module(folder: Path, name: str = "acme_leads") -> Path:
    (folder / name).mkdir(parents=True)
    (folder / name / "__manifest__.py").write_text("{}")
    return folder
