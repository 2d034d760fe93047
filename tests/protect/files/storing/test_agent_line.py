"""A site with files on an uplink of 5 Mbit/s with a deep queue: a file, a snapshot and a refill all cross it once."""

import asyncio
import os
from pathlib import Path

import pytest

from tests.support.line import missing_requirement, office_line
from tests.support.sites.protect_process import site, until
from tests.support.storage.files import write_files
from threefold.protect.reports.files_beacon import find_agent
from threefold.storage.stores.store import list_keys

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(missing_requirement()), reason=missing_requirement()),
]
SIZE = 6_000_000
PROBE_BYTES = 6 * 2**20
SETTINGS = {"synchronous_standby_names": "FIRST 2 (threefold, threefold_files)", "autovacuum": "off"}


async def test_a_file_a_snapshot_and_a_refill_cross_a_slow_line_once():
    with office_line() as line:
        async with site(settings=SETTINGS) as here:
            write_files(here.home / "uploads", {"old.pdf": b"old"})
            here.configure(more='[[files]]\nname = "attachments"\npath = "uploads"\n')
            here.config.write_text(line.through(here.config.read_text()))
            leader = await here.protect()
            agent = here.run("files", "run", log="agent")
            await agent.wait_for_output("files stored")
            await here.primary.sql("SELECT pg_switch_wal()")  # so that the snapshot does not complete a large segment
            await here.primary.sql("CREATE TABLE first ()")

            async def is_on_all_stores(prefix):
                async with here.parts() as parts:
                    return all([await list_keys(each, prefix) for each in parts.stores.values()])

            # Each late copy of the completed segment would add 1.4 MB to the bytes of the file.
            await until(lambda: is_on_all_stores("wal"), "all copies of the segment", every=1)
            await here.whole(waiting_bytes=0)
            line.up.shape(5, queue_s=2)

            before = line.up.sent_bytes()
            write_files(here.home / "uploads", {"scan.pdf": os.urandom(SIZE)})
            commit = asyncio.create_task(here.primary.sql("CREATE TABLE scans ()"))
            async with here.parts() as parts:

                async def shows_backlog():
                    status, _ = await find_agent(parts.stores, parts.keyring, "threefold_files")
                    return status and status.awaited_bytes and status.line_rate

                await until(shows_backlog, "the backlog in the beacon", every=1)
            await commit
            assert line.up.sent_bytes() - before < 2.4 * SIZE
            await until(lambda: is_on_all_stores("files/packs"), "the third copy", every=2)
            assert line.up.sent_bytes() - before < 3.45 * SIZE

            before = line.up.sent_bytes()
            ((data,),) = await here.primary.sql("SHOW data_directory")
            (Path(data) / "noise").write_bytes(os.urandom(SIZE))
            taken = await here.done("snapshot")
            assert not taken["missing"]
            assert line.up.sent_bytes() - before < 3.45 * taken["bytes_sent"]

            before = line.up.sent_bytes()
            held = await here.objects("S3")
            async with here.parts() as parts:
                await parts.stores["S3"].delete([*held, *await list_keys(parts.stores["S3"], "files")])
            await leader.wait_for_output("store votes again")
            assert await is_on_all_stores("files/packs")
            assert line.up.sent_bytes() - before < 1.15 * (sum(held.values()) + SIZE + PROBE_BYTES)
