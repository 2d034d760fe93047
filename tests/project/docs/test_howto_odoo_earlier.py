"""A system that protects one database's folder is told what it lacks, and loses nothing by the remedy of upgrade.md."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from tests.support.applications.odoo_tables import attach, create_database
from tests.support.docs.own_site import application
from tests.support.docs.pages import blocks
from tests.support.docs.terminal import UP
from tests.support.waiting import until
from threefold.protect.applications.known_applications import Application, presets


@pytest.mark.slow
async def test_the_remedy_covers_all_databases_and_keeps_the_earlier_versions() -> None:
    async with application() as (here, shell, _):
        primary, filestore, settings = here.primary, shell.home / "srv/filestore", shell.home / "dr/threefold.toml"

        async def run(command: str) -> str:
            typed = await shell.run(f"threefold {command}")
            assert typed.code == 0, typed.output
            return typed.output

        async def has_status(code: int, *texts: str) -> None:
            said = [""]

            async def agrees() -> bool:
                said[0] = " ".join((await shell.run("threefold status")).output.split())
                return (
                    all(each in said[0] for each in texts)
                    and (await shell.run("threefold status --check")).code == code
                )

            await until(agrees, f"the status {code} with {texts}", 300, lambda: said[0])

        async def delete(database: str, file: Path) -> str:
            """Deletes an attachment, and returns the command that brings it back."""
            query = f"DELETE FROM ir_attachment WHERE checksum = '{file.name}' RETURNING txid_current()"
            ((transaction,),) = await primary.sql(query, dbname=database)
            file.unlink()
            return f"records undo {transaction} --role postgres --restore-files --apply"

        first = await create_database(primary, filestore, "acme")
        stores = [f"--store 's3://crm-dr/odoo?endpoint=http://127.0.0.1:{each.port}'" for each in here.stores.values()]
        await run(f"init dr --database postgresql://postgres@127.0.0.1:{primary.server.port}/acme {' '.join(stores)}")
        query = f"references = {json.dumps(Application(presets()['odoo'], 'acme').files[0].references)}\n"
        old = f'\n[[files]]\nname = "filestore"\npath = "{filestore}/acme"\ndatabase = "acme"\n'
        settings.write_text(settings.read_text() + old + query)
        up = await shell.start("threefold up dr --admin postgres", UP)
        shell.variable("THREEFOLD_CONFIG", str(settings))
        await attach(primary, filestore, "acme", "stays")
        undo_first = await delete("acme", first)

        (table,) = (each.text for each in blocks("docs/howto/upgrade.md#odoo-with-the-folder-of-one-database"))
        table = table.replace("/var/lib/odoo/.local/share/Odoo/filestore", str(filestore))
        await has_status(0, "a new database of Odoo would not be protected", *table.splitlines())
        second = await create_database(primary, filestore, "trial")
        await has_status(1, "database:trial", *table.splitlines())
        settings.write_text(settings.read_text() + table + query)
        await up.interrupt()
        up = await shell.start("threefold up dr --admin postgres", UP)
        await has_status(0, "filestores")
        await run(f"{undo_first} --database acme")
        assert first.exists()

        undo_second = await delete("trial", second)
        await primary.sql("ALTER DATABASE trial RENAME TO branch")
        (filestore / "trial").rename(filestore / "branch")
        await run(f"{undo_second} --database branch")
        await attach(primary, filestore, "acme", "in both sets")
        files = {each: each.read_text() for each in filestore.glob("*/*/*")}
        assert len(files) == 4

        here.destroy_primary()
        await up.interrupt()
        shutil.rmtree(filestore)
        await run(f"recover --into srv/again --start --port {primary.server.port} --production")
        assert {each: each.read_text() for each in files} == files
        await shell.start("threefold up dr --admin postgres", UP)
        await has_status(0, "filestores")
