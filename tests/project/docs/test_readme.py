"""README.md protects an application with its files in two commands, and recovers it."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.support.docs.guide import Guide
from tests.support.docs.own_site import README_STORES, application
from tests.support.docs.terminal import UP, Terminal, Typed
from tests.support.invariant import check_invariant
from tests.support.storage.clouds import AZURE, REGION, emulated_clouds
from tests.support.storage.sftp_servers import SftpServer, openssh

# What a change of the primary would show in, except for the slots and pg_hba.conf.
STATE = """
SELECT 'setting ' || name, setting FROM pg_file_settings
UNION SELECT 'role ' || rolname, pg_authid::text FROM pg_authid
UNION SELECT 'settings of ' || setrole::regrole, s::text FROM pg_db_role_setting s
UNION SELECT 'database ' || datname, '' FROM pg_database
UNION SELECT 'schema ' || nspname, '' FROM pg_namespace
UNION SELECT 'relation ' || relname, '' FROM pg_class
UNION SELECT 'function ' || proname, '' FROM pg_proc
UNION SELECT 'publication ' || pubname, '' FROM pg_publication"""


@pytest.fixture
def rented() -> Iterator[list[SftpServer]]:
    """Two servers, prepared as the README says."""
    with openssh(keeps=True) as one, openssh(keeps=True) as two:
        yield [one, two]


async def _recover(guide: Guide, shell: Terminal, said_by_init: str) -> Typed:
    """Lose the machine's folders, and type the README's command. Without systemd, it goes on as `threefold up`."""
    await shell.run("threefold down dr; mv dr/*.recovery crm.recovery")
    for lost in ("dr", "srv/uploads"):
        shutil.rmtree(shell.home / lost)
    shell.variable("THREEFOLD_PASSPHRASE", re.findall(r"Recovery passphrase: +(\S+)", said_by_init)[0])
    guide.words["crm.recovery"] = f"crm.recovery --yes --no-service --into {shell.home}/srv/crm"
    return await guide.start(UP)


@pytest.mark.slow
async def test_the_readme_protects_and_recovers_an_application(rented: list[SftpServer]) -> None:
    async with application() as (here, shell, words):
        for name, url, server in zip(("S1", "S2"), README_STORES, rented, strict=False):
            words[url] = f"'{server.url}/crm?at_site=false&host_key={quote(server.host_key)}'"
            shell.variable(f"{name}_KEY", str(server.key_file))
            shell.variable(f"{name}_SECRET", "")
        words[README_STORES[2]] = f"'s3://crm-dr/crm?endpoint=http://127.0.0.1:{here.stores['S3'].port}'"
        words[" --service"] = ""  # tests/system/containers/test_unattended.py runs it with systemd
        guide = Guide("README.md", shell, words)
        guide.skip("make package")  # tests/system/containers/test_package.py runs it
        before = set(await here.primary.sql(STATE))

        async def changed() -> list[str]:
            return sorted({name for name, _ in before ^ set(await here.primary.sql(STATE))})

        said = await guide.run()
        check_invariant(not (found := await changed()), f"init has changed the primary: {found}")
        up = await guide.start(UP)
        assert ": protected" in up.output
        stated = ["role threefold", "setting max_slot_wal_keep_size", "setting synchronous_standby_names"]
        stated.append("settings of threefold")
        check_invariant((found := await changed()) == stated, f"up --admin has changed {found}")
        offer = shell.home / "srv/uploads/offer.txt"
        offer.write_text("accepted")
        await here.primary.sql("INSERT INTO documents VALUES ('offer.txt')")

        here.destroy_primary()
        rented[1].kill()
        await up.interrupt()
        again = await _recover(guide, shell, said)
        assert offer.read_text() == "accepted"
        await here.primary.sql("INSERT INTO documents VALUES ('contract.txt')")  # the recovered server has its port
        assert ("offer.txt",) in await here.primary.sql("TABLE documents")
        assert await here.primary.sql("SHOW synchronous_standby_names") == [("FIRST 2 (threefold, threefold_files)",)]
        await again.interrupt()
        assert (await shell.run("threefold down dr --release")).code == 0  # which stops the guard
        guide.skip("threefold init crm && threefold up crm")  # tests/system/acceptance/test_commands.py runs it
        await guide.rest()


@pytest.mark.slow
async def test_the_readme_works_with_the_plain_urls_of_three_clouds(tmp_path: Path) -> None:
    """Emulators answer for the providers' host names. The site and Azure are lost."""
    with emulated_clouds(tmp_path) as providers:
        async with application() as (here, shell, words):
            for name, value in providers.variables.items():
                shell.variable(name, value)
            words |= dict(zip(README_STORES, (f"{each}://acme-dr/crm" for each in ("s3", "gs", "az")), strict=True))
            words[" --service"] = ""
            guide = Guide("README.md", shell, words)
            guide.skip_to("threefold init")
            print(said := await guide.run())
            assert said.count("passes all tests") == 3
            assert f"s3://acme-dr/crm at {REGION}" in said
            assert re.search(r"about \d+ ms longer\na year +will cost about [\d,]+ USD", said)
            up = await guide.start(UP)
            assert ": protected" in up.output, up.output
            await here.primary.sql("INSERT INTO documents VALUES ('offer.txt')")

            here.destroy_primary()
            providers.lost = {AZURE}
            await up.interrupt()
            await _recover(guide, shell, said)
            assert ("offer.txt",) in await here.primary.sql("TABLE documents")
            assert (shell.home / "srv/uploads/contract.txt").read_text() == "signed"
