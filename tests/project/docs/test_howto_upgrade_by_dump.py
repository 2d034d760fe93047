"""Follows the page on upgrades by dump under `threefold up`, with Debian's pg_upgradecluster."""

from __future__ import annotations

import os
import shutil
import subprocess

import pytest

from tests.support.docs.guide import Guide
from tests.support.docs.terminal import UP, Terminal, terminal
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, binaries
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.postgres15]


async def _done(shell: Terminal, command: str) -> str:
    typed = await shell.run(command)
    assert typed.code == 0, f"{command}\n{typed.output}"
    return typed.output.strip()


def _private_debian(shell: Terminal) -> str:
    """Returns a prefix for commands that see PostgreSQL 15 and 18 as Debian's, and no cluster of this machine."""
    home = shell.home
    for name in ("programs/15", "clusters", "common"):
        (home / name).mkdir(parents=True)
    (home / "programs/18").symlink_to(binaries(18).bin_dir.parent)
    (home / "common/createcluster.conf").write_text(
        f"data_directory = '{home}/data/%v'\ninitdb_options = '--no-sync'\nshared_buffers = 16MB\nssl = off\n"
    )
    (home / "debian.sh").write_text(f"""set -e
mount --bind /usr/lib/postgresql/15 {home}/programs/15
mount --rbind {home}/programs /usr/lib/postgresql
for each in /var/log/postgresql /var/run/postgresql; do mkdir -p $each; mount -t tmpfs none $each; done
exec env LC_ALL=C.UTF-8 PG_CLUSTER_CONF_ROOT={home}/clusters PGSYSCONFDIR={home}/common "$@"
""")
    return f"unshare --mount sh {home}/debian.sh"


async def test_pg_upgradecluster_ends_and_the_new_cluster_is_protected() -> None:
    if os.geteuid() != 0 or not shutil.which("pg_upgradecluster"):
        pytest.skip("needs root and Debian's postgresql-common")
    if subprocess.run(["unshare", "--mount", "true"], check=False).returncode:
        pytest.skip("cannot mount a tmpfs in a namespace of its own")
    port, recovered = free_port(), free_port()
    async with terminal(PGPASSWORD=PASSWORD) as shell:
        debian, home = _private_debian(shell), shell.home
        psql = f"psql -XAtq -h 127.0.0.1 -p {port} -U postgres"
        await _done(shell, f"echo {PASSWORD} > password; mkdir uploads; echo first > uploads/first")
        await _done(shell, "echo 'a long passphrase for this test only 4711' > phrase; chmod 600 phrase")
        cluster = f"15 main -p {port} -s {home}/socket --start -- -k --pwfile {home}/password"
        await _done(shell, f"{debian} pg_createcluster {cluster}")
        await _done(shell, f"{psql} -c 'CREATE DATABASE shop' && {psql} shop -c 'CREATE TABLE orders AS SELECT 15'")
        options = f"--max-wait 30s --files uploads --passphrase-file phrase --port {free_port(3)}"
        await _done(shell, f"threefold init dr --database postgresql://postgres@127.0.0.1:{port}/shop {options}")
        up = await shell.start("threefold up dr --admin postgres", UP, 300)
        shell.variable("THREEFOLD_CONFIG", f"{home}/dr/threefold.toml")
        assert "local pg_upgradecluster -v 18 15 main" in await _done(shell, "threefold upgrade check --to 18")

        await Guide("docs/howto/upgrade-by-dump.md", shell, {"sudo": debian}).rest()

        async def is_protected() -> bool:
            return (await shell.run("threefold status --check")).code == 0

        await until(is_protected, "protection of the new cluster", 180, lambda: up.output)
        waits = await _done(shell, f"{psql} -c 'SHOW synchronous_commit' -c 'SHOW synchronous_standby_names'")
        assert waits == "on\nFIRST 2 (threefold, threefold_files)"
        await _done(shell, f"echo second > uploads/second; {psql} shop -c 'INSERT INTO orders VALUES (18)'")
        await _done(shell, f"threefold recover --into again --files-into files --start --port {recovered}")
        assert await _done(shell, f"{psql} -p {recovered} shop -c 'TABLE orders'") == "15\n18"
        assert await _done(shell, "cat again/PG_VERSION files/uploads/*") == "18\nfirst\nsecond"
