"""README.md protects a database of one's own in five commands, and recovers it in three."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.docs.guide import Guide
from tests.support.docs.terminal import Terminal, terminal
from tests.support.ports import free_port
from tests.support.sites.protect_process import site


@pytest.mark.long
async def test_the_readme_protects_and_recovers_a_database() -> None:
    async with site(settings={"fsync": "on"}) as here, terminal(**here.environment()) as shell:
        _check_out(shell)
        port = free_port()
        guide = Guide(
            "README.md",
            shell,
            {
                "make ": "make --dry-run ",  # other tests run the demo, and this is one of the tests
                "pip install": "pip install --no-deps --no-build-isolation --no-index --target installed",
                "--start": f"--start --port {port}",
            },
        )
        await guide.to("threefold check")
        settings = shell.home / "dr/threefold.toml"
        _enter(settings, here.configure())  # as the comment after `init` says
        assert "Ready." in await guide.run()
        protect = await guide.start('"streaming"')
        await guide.run()  # a snapshot
        await here.sync()
        await here.primary.sql("CREATE TABLE notes AS SELECT 'saved' AS text")

        here.destroy_primary()
        await protect.interrupt()
        await guide.to("threefold protect")
        settings.write_text(re.sub(r"port=\d+", f"port={port}", settings.read_text(), count=1))
        again = await guide.start('"streaming"')
        ask = f"psql -h 127.0.0.1 -p {port} -U admin postgres -c 'TABLE notes'"
        assert "saved" in (await shell.run(f'PGPASSWORD="$PRIMARY_PASSWORD" {ask}')).output
        await again.interrupt()
        guide.skip("threefold init crm && threefold up crm")  # tests/system/acceptance/test_commands.py runs it
        await guide.rest()


def _check_out(shell: Terminal) -> None:
    """What `make` and `pip install .` need."""
    for name in ("Makefile", "pyproject.toml", "hatch_build.py", "requirements.lock", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, shell.home)
    shutil.copytree(ROOT / "src", shell.home / "src", ignore=shutil.ignore_patterns("__pycache__"))


def _enter(settings: Path, own: Path) -> None:
    """Replace the database and the stores that `init` wrote by one's own."""
    written, entered = settings.read_text(), own.read_text()
    sections = re.compile(r"(?ms)^\[(?:system|\[store\])\].*?(?=^\[|\Z)")
    settings.write_text("\n".join([*sections.findall(entered), sections.sub("", written)]))
