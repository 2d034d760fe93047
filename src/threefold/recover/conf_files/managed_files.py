"""Places a recovery's settings in a database that Patroni or CloudNativePG managed.

postgresql.auto.conf would hide the manager's values, on this node and on every clone. So the settings go into a file
that yields to the manager, and their lines in the other files become comments:

- Patroni rewrites postgresql.conf, which includes postgresql.base.conf before Patroni's values. Where that file does
  not exist, Patroni renames postgresql.conf to it (patroni.postgresql.config).
- CloudNativePG rewrites custom.conf, which postgresql.conf includes (pkg/management/postgres/configuration.go).

A server that is started by hand has the settings, and a manager that takes it over has its own.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from threefold.protect.primary.cluster_manager import Tool, recorded_manager
from threefold.recover.conf_files.settings_files import settings_files
from threefold.storage.vault.server_record import CONF, ServerRecord

PATRONI_BASE: Final = "postgresql.base.conf"
PATRONI_CACHE: Final = "patroni.dynamic.json"  # with an empty DCS, Patroni prefers it to bootstrap.dcs
OPERATOR_CONF: Final = "custom.conf"
_OPERATOR_FILES: Final = frozenset({OPERATOR_CONF, "override.conf"})
_OPERATOR_PROGRAMS: Final = "/controller/"
_OPERATOR_PREFIX: Final = "cnpg."
# What the operator forbids, or does in place of PostgreSQL.
_OPERATOR_ONLY: Final = ("allow_alter_system", "restart_after_crash", "restore_command", "synchronized_standby_slots")


def tool_of(into: Path, record: ServerRecord | None) -> Tool | None:
    """Find out whether Patroni or CloudNativePG managed the old server; return None if neither did.

    The record is asked first. The restored files also show a Patroni that had not restarted its server yet.
    """
    if recorded := record and recorded_manager(record):
        return recorded.tool
    file = yielding_file(into)
    # A plain server can use that name too, so look for the operator's settings, even in comments.
    if file.name == OPERATOR_CONF:
        return Tool.CLOUDNATIVEPG if _OPERATOR_PREFIX.encode() in file.read_bytes() else None
    return Tool.PATRONI if file.name == PATRONI_BASE else None


def yielding_file(into: Path) -> Path:
    """Return the settings file whose values apply until a cluster manager takes over, and then give way to its own.

    This is postgresql.base.conf for Patroni, custom.conf for CloudNativePG, and otherwise postgresql.conf.
    """
    names = {file.name for file in settings_files(into) if file.parent == into}
    if PATRONI_BASE in names:
        return into / PATRONI_BASE
    return into / (OPERATOR_CONF if names >= _OPERATOR_FILES else CONF)


def operator_settings(settings: Mapping[str, str]) -> Iterator[str]:
    """Yield the names of the settings that work only in CloudNativePG's pods, or that identify its servers."""
    yield from (name for name in settings if name in _OPERATOR_ONLY or name.startswith(_OPERATOR_PREFIX))
    if settings.get("archive_command", "").startswith(_OPERATOR_PROGRAMS):
        yield from ("archive_command", "archive_mode")
