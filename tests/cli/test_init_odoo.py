"""`threefold init` writes one set for all databases of Odoo, whose query then runs in each of them."""

from __future__ import annotations

import asyncio

import pytest

from tests.protect.files.storing.test_row_lookup import looking, status_after
from tests.support.applications.odoo_tables import add_module, create_database
from tests.support.postgres.cluster import PASSWORD, cluster
from threefold.cli.init.options import InitOptions
from threefold.cli.init.run import init
from threefold.health.requirements.file_set_check import check_queries
from threefold.protect.applications.known_applications import Application, presets
from threefold.protect.files.rows.row_findings import RowSource
from threefold.protect.files.wiring.files_rows import references_by_database
from threefold.settings.sections.sections import load


@pytest.mark.usefixtures("quick_passphrases")
async def test_each_way_to_name_odoo_gives_the_whole_filestore_and_the_addons(tmp_path, capsys):
    filestore, other, conf = tmp_path / "data/filestore", tmp_path / "other/filestore", tmp_path / "odoo.conf"
    addons = add_module(tmp_path / "custom")
    conf.write_text(f"[options]\ndata_dir = {filestore.parent}\naddons_path = {addons}\n")
    ways = [[conf], [addons, filestore], [filestore / "acme", filestore / "branch", conf], [filestore.parent, conf]]
    async with cluster(18, all_databases=True) as primary:
        for folder, name in ((filestore, "acme"), (filestore, "branch"), (other, "staging")):
            await create_database(primary, folder, name)
        for number, given in enumerate(ways):
            folder, files = tmp_path / f"dr{number}", [*map(str, given), str(other / "staging")]
            await asyncio.to_thread(init, InitOptions(folder=folder, database=primary.dsn(dbname="acme"), files=files))
            settings = load(folder / "threefold.toml")
            assert {each.name: (each.path, each.database) for each in settings.files if each.path != str(conf)} == {
                "filestore": (str(filestore), "*"),
                "addons": (str(addons), None),
                "filestore-staging": (str(other / "staging"), "staging"),
            }, given
            assert capsys.readouterr().out.count("has 1 of the 1 file") == 2
            queries = await references_by_database(settings, primary.dsn())
            assert {name: len(each) for name, each in queries.items()} == {"acme": 1, "branch": 1, "staging": 1}
        for accepted in ("database:branch", "left-out/database/branch"):
            system = settings.system.model_copy(update={"accept": (accepted,)})
            queries = await references_by_database(settings.model_copy(update={"system": system}), primary.dsn())
            assert list(queries) == ["acme", "staging"]


async def test_the_lookup_and_the_check_follow_the_databases(tmp_path):
    rows = RowSource("*", Application(presets()["odoo"], "acme").files[0].references)
    grant = "GRANT SELECT ON ir_attachment TO plain"
    async with cluster(18, all_databases=True) as primary:
        await primary.sql(f"CREATE ROLE plain LOGIN PASSWORD '{PASSWORD}'")
        await create_database(primary, tmp_path, "acme")
        await primary.sql(grant, dbname="acme")
        async with looking(primary.dsn(user="plain"), tmp_path, rows) as (lookup, _, _):
            await create_database(primary, tmp_path, "branch")
            await primary.sql("INSERT INTO ir_attachment VALUES (9, 'ab/ab12')", dbname="branch")
            denied = await status_after(lookup)
            assert "only drills check the rows' files in database branch" in denied.notes[0]
            assert not denied.lookup_fails_since

            await primary.sql(grant, dbname="branch")
            assert (await status_after(lookup)).missing_files == 1
            checked = await check_queries("filestore", rows, primary.dsn(), tmp_path)
            assert [each.id for each in checked if each.is_fault] == ["references/filestore/branch"]

            await primary.sql("DROP DATABASE branch")
            dropped = await status_after(lookup)
            assert (dropped.problems, dropped.notes) == ((), ())
