"""Takes the steps in which the application or its owner does something new."""

from __future__ import annotations

from tests.system.life import checks, findings, recovery
from tests.system.life.application import LARGE
from tests.system.life.world import MAX_WAIT_S, Site, World

_SAVES = 24  # more changes and bytes than make a log count as busy
_ODOO_TABLES = """
CREATE TABLE res_company (id int PRIMARY KEY);
CREATE TABLE ir_config_parameter (id int PRIMARY KEY);
CREATE TABLE ir_attachment (id serial PRIMARY KEY, store_fname text, file_size int, checksum text);
INSERT INTO ir_attachment VALUES (DEFAULT, 'ab/' || repeat('ab', 20), 3, repeat('ab', 20))
"""


def copy_database(world: World, site: Site) -> None:
    """The owner replaces the application's database by a copy. `max_wait` holds while no database has its name."""
    application, name = site.application, world.database
    application.write_invoice()
    application.disconnect()
    application.as_owner(f"CREATE DATABASE copied TEMPLATE {name}")
    with application.connect("copied") as connection:  # before a checkpoint, so that PostgreSQL logs no number
        connection.execute("INSERT INTO invoices DEFAULT VALUES")
    application.as_owner(f"ALTER DATABASE {name} RENAME TO former")
    checks.until_protected(site)
    application.as_owner("DROP DATABASE former")
    site.protected = False
    site.machine.set_line(connected=not world.situation.limited)
    application.as_owner("COMMENT ON DATABASE copied IS 'a copy'", within=MAX_WAIT_S + world.margin_s)
    site.machine.set_line(connected=True)
    application.as_owner(f"ALTER DATABASE copied RENAME TO {name}")


def add_unlogged(world: World, site: Site) -> None:
    """Creates an unlogged table with a serial key, and accepts that it is recovered empty."""
    table = f"cache_{next(world.commit_numbers)}"
    create = f"CREATE UNLOGGED TABLE {table} (id serial PRIMARY KEY)"
    site.application.sql(create, f"INSERT INTO {table} DEFAULT VALUES", "CHECKPOINT")
    findings.accept(site, findings.until_reported(site, f"unlogged-tables/*{table}"))
    findings.until_ended(world, site, f"unlogged-tables/*{table}")


def save_often(world: World, site: Site) -> None:
    """Saves a large document again and again. The line is cut after the last commit, whose version must be stored."""
    for _ in range(_SAVES):
        checks.save(world, site, f"{LARGE}offer")
    site.machine.set_line(connected=False)
    site.protected = False
    recovery.inspect(world, world.latest, "recovery")
    site.machine.set_line(connected=True)


def add_folder(world: World, site: Site) -> None:
    """Uploads a document into new folders."""
    checks.save(world, site, f"year-{next(world.commit_numbers)}/january/invoice")


def add_database(world: World, site: Site) -> None:
    """A second application gets a database, and keeps its files outside the protected folder until it is removed."""
    application = site.application
    application.sql("CREATE DATABASE branch")
    with application.connect("branch") as connection:
        connection.execute(_ODOO_TABLES)
    findings.until_reported(site, "left-out/*/branch")
    application.sql("DROP DATABASE branch")
    findings.until_ended(world, site, "left-out/*/branch")
