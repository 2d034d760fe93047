"""`recover --only`: the other databases give no answer, and the result cannot continue the log."""

from __future__ import annotations

import os

import psycopg
import pytest
import pytest_asyncio

from tests.support.invariant import check_invariant
from tests.support.postgres.cluster import BOTH, folder
from tests.support.sites.protect_process import site
from threefold.kernel.errors import Unavailable
from threefold.postgres.server.process import Server
from threefold.storage.quorum.recovery_reader import read_extent

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]

LARGE_BYTES = 70 * 10**6
OWN_DATABASES = "SELECT datname FROM pg_database WHERE oid >= 16384 ORDER BY 1"


def run(here, database, *statements):
    with psycopg.connect(here.primary.dsn(dbname=database), autocommit=True) as connection:
        *_, last = map(connection.execute, statements)
        return [row[0] for row in last] if last.description else None


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=BOTH)
async def lost(request):
    """A site whose primary is stopped, so that a recovery gets its port."""
    settings = {"max_prepared_transactions": "4", "full_page_writes": "off"}
    async with site(request.param, wal_segment_size=2**20, settings=settings) as here:
        protect = await here.protect()
        space, owner = folder("tf-space-"), here.primary.server.account
        os.chown(space, owner.uid, owner.gid)
        run(here, "postgres", f"CREATE TABLESPACE space LOCATION '{space}'", "VACUUM FULL pg_database")
        for name, options in {"shop": "TABLESPACE space", "large": "", "model": "IS_TEMPLATE true"}.items():
            run(here, "postgres", f"CREATE DATABASE {name} STRATEGY file_copy {options}")
            run(here, name, f"CREATE TABLE t AS SELECT '{name}' AS v")
        run(here, "large", "CREATE TABLE wide WITH (fillfactor = 10) AS SELECT generate_series(1, 200000) id")
        run(here, "large", "CREATE SUBSCRIPTION s CONNECTION 'host=/absent' PUBLICATION p WITH (connect = false)")
        await here.done("snapshot")
        for name in ("shop", "large"):
            run(
                here,
                name,
                "INSERT INTO t VALUES ('later')",
                "BEGIN",
                "INSERT INTO t VALUES ('prepared')",
                f"PREPARE TRANSACTION '{name}'",
            )
        run(here, "postgres", "CREATE DATABASE copied TEMPLATE model STRATEGY file_copy")
        run(here, "postgres", "CREATE DATABASE logged TEMPLATE model")
        protect.kill()
        await here.primary.server.stop("immediate")
        yield here


@pytest_asyncio.fixture(loop_scope="module")
async def server(lost):
    old = lost.primary.server
    new = Server(old.binaries, folder("tf-only-") / "data", old.port)
    yield new
    await new.stop("immediate")


def recover(server, *names):
    return [
        "recover",
        "--into",
        server.data_dir,
        "--start",
        "--port",
        str(server.port),
        *(f"--only={n}" for n in names),
    ]


async def test_the_named_databases_are_complete_and_the_server_cannot_continue_the_log(lost, server):
    result = await lost.done(*recover(server, "shop", "logged"))
    assert (result["databases_left_out"], result["isolated"]) == (["copied", "large", "model"], True)
    assert result["bytes_fetched"] < LARGE_BYTES
    assert [note.split()[1] for note in result["notes"] if "not found in the snapshot" in note] == ["logged"]
    assert run(lost, "postgres", OWN_DATABASES) == ["logged", "shop"]
    assert run(lost, "shop", "COMMIT PREPARED 'shop'", "TABLE t") == ["shop", "later", "prepared"]
    assert run(lost, "logged", "TABLE t") == ["model"]
    assert run(lost, "shop", "SHOW ignore_invalid_pages") == ["off"]
    (identifier,) = run(lost, "shop", "SELECT system_identifier FROM pg_control_system()")
    async with lost.parts() as parts:
        is_new = identifier != (await read_extent(parts.stores, parts.keyring, parts.clock)).system_identifier
    check_invariant(is_new, "a recovery of some databases has the old system identifier")
    assert "system identifier" in (await lost.refused("protect", "--take-over"))["error"]


async def test_a_copy_of_a_database_that_is_left_out_is_refused_and_its_folder_does_not_start(lost, server):
    assert "copied after the snapshot" in (await lost.refused(*recover(server, "copied")))["error"]
    with pytest.raises(Unavailable, match="this recovery is unfinished"):
        await server.start()


@pytest.mark.parametrize("names", [("copied", "model"), ()])
async def test_a_wrong_name_is_reported_and_the_folder_can_be_used_again(lost, server, names):
    error = await lost.refused(*recover(server, "shop", "shpo"))
    assert (error["error"], "large, logged" in error["hint"]) == ("database shpo not found at the target", True)
    await lost.done(*recover(server, *names), "--isolated")
    assert run(lost, "copied", "TABLE t") == ["model"]


@pytest.mark.parametrize("options", [(), ("--start", "--production"), ("--start", "--reuse"), ("--start", "--only=")])
async def test_invalid_options_change_nothing(lost, server, options):
    error = await lost.refused("recover", "--into", server.data_dir, "--only", "shop", *options)
    assert (error["exit_code"], "--only" in error["error"], server.data_dir.exists()) == (2, True, False)
