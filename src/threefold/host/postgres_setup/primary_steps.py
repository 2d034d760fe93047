"""What an existing primary needs, as statements and lines for an administrator. Pure.

Commits hang while a standby in ``synchronous_standby_names`` is absent. So that setting is the last step, and other
standbys in it keep their meaning: a value that cannot express both is never proposed. For a cluster of Patroni or
CloudNativePG, protect/primary/manager_advice.py chooses the value.

`QUERY` prepares max_slot_wal_keep_size for a primary whose commits go on while the stores are away. The slot then
keeps all new WAL. Without a limit, a long outage fills the disk and stops PostgreSQL.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from threefold.kernel.errors import Refused
from threefold.kernel.output.sql_text import identifier, literal
from threefold.protect.primary.active_site import APPLICATION_NAME
from threefold.protect.primary.cluster_manager import Manager, Tool, is_ours
from threefold.protect.primary.commit_rules import (
    canonical,
    listed_standbys,
    our_ack_is_required,
    wanted_standby_names,
)
from threefold.protect.primary.manager_advice import NAMES, RELOAD, REMOVE_HOOK, change, standby_names
from threefold.storage.vault.server_record import grant_rules

NAME: Final = "max_slot_wal_keep_size"
QUERY: Final = """
SELECT current_setting('max_slot_wal_keep_size') = '-1' AS unlimited,
       (SELECT coalesce(max(pg_current_wal_lsn() - restart_lsn), 0)::bigint FROM pg_replication_slots) AS kept
"""


@dataclass(frozen=True, slots=True)
class Rights:
    """What the role of [system] may do."""

    exists: bool = False
    replication: bool = False
    connect: bool = True
    monitor: bool = False
    reads_rules: bool = False


@dataclass(frozen=True, slots=True)
class CommitSettings:
    """What commits wait for, and the standbys that confirm now. ``level``: synchronous_commit, if it is known.

    ``some_apply``: a role or a database sets synchronous_commit to remote_apply.
    """

    names: str
    level: str | None
    confirming: frozenset[str]
    some_apply: bool = False

    @property
    def awaited(self) -> list[str]:
        """The standbys of Threefold that every commit waits for."""
        return [
            name
            for name in dict.fromkeys(listed_standbys(self.names))
            if is_ours(name) and our_ack_is_required(self.names, name)
        ]


def role_statements(role: str, database: str, rights: Rights) -> list[str]:
    """The statements that give the role what it lacks. A new role gets its password separately."""
    name = identifier(role)
    needed = {
        f"CREATE ROLE {name} LOGIN REPLICATION;": not rights.exists,
        f"ALTER ROLE {name} LOGIN REPLICATION;": rights.exists and not rights.replication,
        f"GRANT CONNECT ON DATABASE {identifier(database)} TO {name};": not rights.connect,
        f"GRANT pg_monitor TO {name};": not rights.monitor,
    } | dict.fromkeys(grant_rules(role).replace("; ", ";\n").split("\n"), not rights.reads_rules)
    return [statement for statement, lacking in needed.items() if lacking]


def wait_settings(
    commits: CommitSettings, agents: Sequence[str], *, sync: bool, manager: Manager | None = None
) -> dict[str, str]:
    """The settings to change, so that commits wait for the DRaaS server and the agents. Raises Refused."""
    if manager is not None:
        return _cluster_settings(commits, agents, manager, sync=sync)
    current = commits.names
    others = [name for name in listed_standbys(current) if not is_ours(name)]
    if optional := [name for name in others if not our_ack_is_required(current, name)]:
        raise Refused(
            f"synchronous_standby_names = {current!r} lets PostgreSQL choose among {', '.join(optional)}, and "
            "PostgreSQL cannot combine a choice with a standby that every save needs",
            hint=f"list only the standbys that every save needs; without others: {wanted_standby_names(agents)!r}",
        )
    changes = {}
    if set(commits.awaited) != {APPLICATION_NAME, *agents}:
        changes["synchronous_standby_names"] = wanted_standby_names(agents, current=current)
    return changes | _level_setting(commits, others, sync=sync)


def _cluster_settings(
    commits: CommitSettings, agents: Sequence[str], manager: Manager, *, sync: bool
) -> dict[str, str]:
    """A choice among members is no obstacle here: the manager's advice replaces it."""
    wanted = standby_names(manager, agents, current=commits.names)
    changes = {}
    if set(commits.awaited) != {APPLICATION_NAME, *agents} or NAMES in manager.altered:
        changes[NAMES] = wanted
    relying = commits.names if canonical(commits.level or "") == "remote_apply" else wanted
    others = [name for name in listed_standbys(relying) if not is_ours(name)]
    return changes | _level_setting(commits, others, sync=sync)


def _level_setting(commits: CommitSettings, others: Sequence[str], *, sync: bool) -> dict[str, str]:
    """synchronous_commit also applies to the ``others``, so it is never lowered for them. Raises Refused."""
    level = commits.level and canonical(commits.level)
    if commits.some_apply or (others and level == "remote_apply"):
        raise Refused(
            "saves with synchronous_commit = remote_apply would wait for Threefold for ever",
            hint="if no reader of a standby relies on it, set it to on; `threefold check` shows where it is set",
        )
    if level in {None, "remote_write"} or (level == "on" and (sync or others)):
        return {}
    if absent := sorted(set(others) - {name.lower() for name in commits.confirming}):
        raise Refused(
            f"{', '.join(absent)} does not confirm, so saves would hang once they wait for standbys",
            hint="start it, or take it out of synchronous_standby_names",
        )
    return {"synchronous_commit": "on" if sync else "remote_write"}


def release_refusal(manager: Manager, names: str) -> Refused:
    """Build the error that explains how to end the wait for Threefold through the cluster manager.

    ``names`` is the value of synchronous_standby_names without Threefold.
    """
    steps = ["first take the wait back:", change(manager, {NAMES: names})]
    if manager.tool is Tool.PATRONI:
        steps.append(REMOVE_HOOK)
    return Refused(
        f"{manager.tool} owns synchronous_standby_names, so nothing was changed or stopped",
        hint="\n".join([*steps, "Then run this command again."]),
    )


def setting_statements(changes: dict[str, str]) -> list[str]:
    return [*(f"ALTER SYSTEM SET {name} = {literal(value)};" for name, value in changes.items()), RELOAD]


def free_bytes(df_lines: list[str]) -> int:
    """Read the output of `df -Pk FOLDER`. Its first column can contain spaces. Raises ValueError."""
    columns = df_lines[-1].split() if df_lines else []
    share = next((index for index, each in enumerate(columns) if index >= 4 and each.endswith("%")), None)
    if share is None:
        raise ValueError("unexpected output of df")
    return int(columns[share - 1]) * 1024
