"""Recognises the tool that owns a server's settings and its promotion: Patroni or CloudNativePG. Pure.

Patroni keeps a session open, and passes a fixed list of settings on PostgreSQL's command line (`CMDLINE_OPTIONS` in its
source). Either sign is enough: the first covers a server that it has not restarted yet, the second a
Patroni that is stopped. A recovery copies neither.

Patroni's version is only in its REST API and its configuration store, and PostgreSQL names neither. There are two
signs of it. Its session is called "Patroni heartbeat" from 3.2.0 on. And a version that removes our standby name does
so within one cycle, so the version is suitable if the name is in the postgresql.conf that Patroni writes.

CloudNativePG writes `cnpg.config_sha256` and its own archive_command (pkg/postgres/configuration.go). A recovery
removes both. A copy that still has them sets archive_mode in postgresql.auto.conf, which the operator does not.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final

from threefold.protect.primary.active_site import APPLICATION_NAME
from threefold.protect.primary.commit_rules import FILES_STANDBY, listed_standbys
from threefold.storage.vault.server_record import ServerRecord

_AUTO_CONF: Final = "postgresql.auto.conf"
_PATRONI_OPTIONS: Final = frozenset(
    {
        "cluster_name",
        "hot_standby",
        "listen_addresses",
        "max_connections",
        "max_locks_per_transaction",
        "max_prepared_transactions",
        "max_replication_slots",
        "max_wal_senders",
        "max_worker_processes",
        "port",
        "track_commit_timestamp",
        "wal_level",
        "wal_log_hints",
    }
)
_OLD_SESSION: Final = "Patroni"  # later versions also have sessions with other names
_SITE_STANDBY: Final = "threefold_standby_"  # standby/upstream.py
_OPERATOR_HASH: Final = "cnpg.config_sha256"
_OPERATOR_ARCHIVER: Final = "/controller/manager "

# Every role may run this query. Without pg_monitor, `altered`, `replicas` and `receivers` are empty.
# It has no per cent sign.
SIGNS_QUERY: Final = f"""
WITH s AS MATERIALIZED (SELECT name, source, sourcefile, reset_val FROM pg_settings)
SELECT current_setting('cluster_name') AS cluster,
       ARRAY(SELECT DISTINCT application_name FROM pg_stat_activity
           WHERE application_name IN ('{_OLD_SESSION}', 'Patroni heartbeat', 'Patroni restapi')) AS patroni_sessions,
       coalesce((SELECT reset_val FROM s WHERE name = 'synchronous_standby_names'
           AND sourcefile ~ '/postgresql.conf$'), '') AS written_names,
       coalesce(current_setting('{_OPERATOR_HASH}', true), '') <> '' OR EXISTS (SELECT FROM s
           WHERE name = 'archive_command' AND starts_with(reset_val, '{_OPERATOR_ARCHIVER}')) AS operator_settings,
       ARRAY(SELECT name FROM s WHERE source = 'command line') AS command_line,
       ARRAY(SELECT name FROM s WHERE sourcefile ~ '{_AUTO_CONF}$') AS altered,
       ARRAY(SELECT application_name FROM pg_stat_replication JOIN pg_stat_activity USING (pid, application_name)
           WHERE datid IS NULL AND replay_lsn IS NOT NULL) AS replicas,
       ARRAY(SELECT application_name FROM pg_stat_replication JOIN pg_stat_activity USING (pid, application_name)
           WHERE flush_lsn IS NOT NULL AND (datid IS NOT NULL OR replay_lsn IS NULL)) AS receivers
"""  # noqa: S608 - constants only


class Tool(StrEnum):
    """The tools that Threefold recognises as the manager of a cluster."""

    PATRONI = "Patroni"
    CLOUDNATIVEPG = "CloudNativePG"


class PatroniVersion(StrEnum):
    """What PostgreSQL shows of the version of its Patroni."""

    UNKNOWN = "unknown"
    BEFORE_3_2 = "before 3.2"
    KEEPS_OUR_NAME = "keeps our name"


@dataclass(frozen=True, slots=True)
class Manager:
    """The tool that manages a server's cluster, with the facts that advice for that cluster needs.

    ``cluster`` is the cluster's name in the tool, and empty if it is unknown. ``altered`` has the settings that ALTER
    SYSTEM has set.

    ``replicas`` and ``receivers`` name the connected standbys, without the DRaaS server and the agents. ``replicas``
    can be members of the cluster. ``receivers`` cannot: they are subscribers, the standby of a recovery site, and
    programs like pg_receivewal.
    """

    tool: Tool
    cluster: str = ""
    altered: frozenset[str] = frozenset()
    replicas: tuple[str, ...] = ()
    receivers: tuple[str, ...] = ()
    version: PatroniVersion = PatroniVersion.UNKNOWN

    def __str__(self) -> str:
        """Name the cluster for messages, such as "Patroni cluster main", without its name if that is unknown."""
        return f"{self.tool} cluster {self.cluster}" if self.cluster else f"{self.tool} cluster"

    def record(self) -> dict[str, str]:
        """Return the tool and the cluster's name for JSON output."""
        return {"tool": self.tool.lower(), "cluster": self.cluster}


def recognise(signs: Mapping[str, Any]) -> Manager | None:
    """Recognise Patroni or CloudNativePG from a server's row of `SIGNS_QUERY`. Returns None for a plain server."""
    cluster, altered = _text(signs["cluster"]), frozenset(map(_text, signs["altered"]))
    if _PATRONI_OPTIONS.issubset(map(_text, signs["command_line"])):
        tool = Tool.PATRONI
    elif signs["patroni_sessions"]:
        tool, cluster = Tool.PATRONI, ""  # cluster_name becomes Patroni's scope only with a restart
    elif signs["operator_settings"] and "archive_mode" not in altered:
        tool = Tool.CLOUDNATIVEPG
    else:
        return None
    replicas, receivers = _others(signs["replicas"]), _others(signs["receivers"])
    sites = {name for name in replicas if name.startswith(_SITE_STANDBY)}
    version = _patroni_version(signs) if tool is Tool.PATRONI else PatroniVersion.UNKNOWN
    return Manager(tool, cluster, altered, tuple(sorted(replicas - sites)), tuple(sorted(receivers | sites)), version)


def _patroni_version(signs: Mapping[str, Any]) -> PatroniVersion:
    """Infer from the row of `SIGNS_QUERY` whether this Patroni is too old, or is known to keep our standby name."""
    if any(map(is_ours, listed_standbys(_text(signs["written_names"])))):
        return PatroniVersion.KEEPS_OUR_NAME
    is_old = set(map(_text, signs["patroni_sessions"])) == {_OLD_SESSION}
    return PatroniVersion.BEFORE_3_2 if is_old else PatroniVersion.UNKNOWN


def recorded_manager(record: ServerRecord) -> Manager | None:
    """Recognise Patroni or CloudNativePG from the settings that a snapshot or the leader has recorded."""
    sees_files = any(each.file for each in record.settings)
    signs = {
        "cluster": record.value("cluster_name") or "",
        "patroni_sessions": (),
        "written_names": "",
        "operator_settings": bool(record.value(_OPERATOR_HASH))
        or (record.value("archive_command") or "").startswith(_OPERATOR_ARCHIVER),
        "command_line": [each.name for each in record.settings if sees_files and not each.file],
        "altered": [each.name for each in record.settings if each.file.endswith(_AUTO_CONF)],
        "replicas": (),
        "receivers": (),
    }
    return recognise(signs)


def is_ours(name: str, us: str = APPLICATION_NAME) -> bool:
    """Decide whether a standby's name is that of the DRaaS server or of a files agent."""
    return name.lower() == us.lower() or name.lower().startswith(FILES_STANDBY)


def _others(names: Collection[str | bytes]) -> set[str]:
    """Return, in lower case, those standby names that belong neither to the DRaaS server nor to a files agent."""
    return {name for name in map(str.lower, map(_text, names)) if not is_ours(name)}


def _text(value: str | bytes) -> str:
    """Return a value of a query as text: a database in SQL_ASCII returns bytes."""
    return value.decode(errors="replace") if isinstance(value, bytes) else value
