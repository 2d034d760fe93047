"""Threefold protects and recovers a database where neither the CRM's package nor its libraries are installed."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import tomllib
from importlib.metadata import Distribution, distribution
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.support import ROOT
from tests.support.docs.own_site import application
from tests.support.docs.terminal import UP
from tests.support.postgres.cluster import binaries

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
CRM_LIBRARIES = PROJECT["tool"]["threefold"]["crm-libraries"]
IMPORT_ALL = """
import importlib, importlib.util, pkgutil, threefold
for module in pkgutil.walk_packages(threefold.__path__, "threefold."):
    if not module.name.endswith("__main__"):
        importlib.import_module(module.name)
print(*(name for name in ("threefold_crm", "argon2", "mimesis", "nh3", "pytest") if importlib.util.find_spec(name)))
"""
# What marks a database as that of the included CRM.
LIKE_THE_CRM = """CREATE SCHEMA crm; CREATE TABLE crm.erasures (contact_id uuid);
    CREATE FUNCTION crm.write_log() RETURNS int LANGUAGE sql AS 'SELECT 1'"""


def _needed(requirements: list[Requirement], found: dict[str, Distribution]) -> dict[str, Distribution]:
    """Adds the distributions that pip would install for these requirements."""
    for each in requirements:
        if each.name not in found or each.extras:
            installed = found[each.name] = distribution(each.name)
            further = map(Requirement, installed.requires or ())
            extras = [{"extra": extra} for extra in ("", *each.extras)]
            _needed([other for other in further if not other.marker or any(map(other.marker.evaluate, extras))], found)
    return found


def _install_without_crm(into: Path) -> Path:
    """Makes a virtual environment of links to the core and to its libraries alone. Returns its folder of programs."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", into], check=True)
    packages = Path(sysconfig.get_path("purelib", vars={"base": str(into)}))
    declared = map(Requirement, PROJECT["project"]["dependencies"])
    needed = _needed([each for each in declared if each.name not in CRM_LIBRARIES], {})
    tops = {(file.parts[0], each.locate_file(file.parts[0])) for each in needed.values() for file in each.files}
    for name, source in {*tops, ("threefold", ROOT / "src/threefold")}:
        if name not in {"..", "__pycache__"}:
            (packages / name).symlink_to(source)
    command = into / "bin/threefold"
    command.write_text(f"#!{into}/bin/python\nfrom threefold.cli.main import run\nrun()\n")
    command.chmod(0o755)
    return into / "bin"


def test_the_listed_libraries_are_those_that_are_declared_for_the_crm() -> None:
    declared = [Requirement(each).name for each in PROJECT["project"]["dependencies"]]
    assert sorted(declared[declared.index("argon2-cffi") :]) == CRM_LIBRARIES


@pytest.mark.slow
async def test_a_database_and_its_files_are_protected_and_recovered_without_the_crm() -> None:
    async with application() as (here, shell, _):
        programs, port = _install_without_crm(shell.home / "venv"), here.primary.server.port
        shell.variable("PATH", os.pathsep.join(map(str, (programs, binaries(18).bin_dir, "/usr/bin", "/bin"))))
        shell.variable("PYTHONPATH", "")

        async def run(command: str, code: int = 0) -> str:
            typed = await shell.run(command)
            assert typed.code == code, typed.output
            return typed.output

        assert (await run(f"python -c '{IMPORT_ALL}'")).strip() == ""
        assert "demo" not in await run("threefold --help")
        for command in ("demo", "crm serve", "init crm"):
            assert "needs the included CRM, which is not installed" in await run(f"threefold {command}", 2)
        await run("threefold crm mail-in", 75)  # a mail server keeps the message

        stores = " ".join(
            f"--store 's3://crm-dr/crm?endpoint=http://127.0.0.1:{each.port}'" for each in here.stores.values()
        )
        uploads = shell.home / "srv/uploads"
        await run(f"threefold init dr --database postgresql://crm@127.0.0.1:{port}/postgres --files {uploads} {stores}")
        with (shell.home / "dr/threefold.toml").open("a") as settings:  # as in the file of a machine that has the CRM
            settings.write(f'\n[crm]\ndsn = "host=127.0.0.1 port={port} user=crm dbname=postgres"\n')
        up = await shell.start("threefold up dr --admin postgres", UP)
        assert ": protected" in up.output
        assert "the CRM is not installed, so it is not started" in up.output
        (uploads / "offer.txt").write_text("accepted")
        await here.primary.sql("INSERT INTO documents VALUES ('offer.txt')")

        await here.primary.sql(LIKE_THE_CRM)
        ((transaction,),) = await here.primary.sql("SELECT xmin::text FROM documents WHERE file = 'offer.txt'")
        assert "rules for erased customers" in await run(f"threefold records undo {transaction} --role crm", 3)

        here.destroy_primary()
        here.stores["S2"].kill()
        await up.interrupt()
        shutil.rmtree(uploads)
        await run(f"threefold recover --into {shell.home}/srv/crm --start --port {port} --production --no-service")
        assert await here.primary.sql("TABLE documents") == [("contract.txt",), ("offer.txt",)]
        assert (uploads / "offer.txt").read_text() == "accepted"
