"""Checks that a recovered cluster of Debian reads the access rules that its administrator edits in /etc.

Those files are links into the data folder (host/systemd/database_cluster.py). `sed -i` and Ansible replace a link by a
file.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Final

from threefold.health.checks.context import Context
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.process.daemon_thread import in_own_thread
from threefold.postgres.sql import read_only_session
from threefold.recover.machine.clusters import RULE_FILES, Cluster, debian_clusters

_CONFIG_FILE: Final = """
SELECT setting FROM pg_settings WHERE name = 'config_file'
   AND inet_server_addr() IS NOT DISTINCT FROM inet_client_addr()
"""


async def check_rules(context: Context) -> list[Finding]:
    """Warn of the primary's files that have no effect. The primary is asked only if this machine has such a file."""
    found = await asyncio.wrap_future(in_own_thread(findings_by_config))
    if not any(found.values()):
        return []
    async with read_only_session(context.primary().dsn, timeout_s=context.timeout_s) as sql:
        rows = await sql.rows(_CONFIG_FILE)
    return [finding for row in rows for finding in found.get(row["setting"], ())]


def findings_by_config() -> dict[str, list[Finding]]:
    """Examine the recovered clusters of this machine. The key is the path of a cluster's postgresql.conf."""
    recovered = (each for each in debian_clusters() if each.reads_data_folder)
    return {str(each.config / "postgresql.conf"): list(_findings(each)) for each in recovered}


def _findings(cluster: Cluster) -> Iterator[Finding]:
    names = f"{cluster.version} {cluster.config.name}"
    for setting, name in RULE_FILES.items():
        file = cluster.config / name
        in_force = cluster.data_dir / name
        if file.is_symlink() or not file.exists() or cluster.own_setting(setting) != str(in_force):
            continue
        yield Finding(
            f"rules-unread/{name}",
            Severity.WARNING,
            f"{file} is no longer a link to {in_force}",
            f"compare both files. To use that in /etc, run `pg_conftool {names} set {setting} {file}`, "
            f"then `systemctl restart {cluster.unit}`",
            "PostgreSQL ignores your changes to it",
            subject=name,
        )
