"""The section [records]: the role with which `threefold records` writes, and where it keeps its files."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

from pydantic import Field

from threefold.kernel import local_files
from threefold.settings.sections.values import Dsn, Duration, Listen, Reference, Section


class Records(Section):
    """For `threefold records`, which [takes back a wrong change](docs/howto/take-back-a-wrong-change.md)."""

    dsn: Dsn | None = Field(
        default=None,
        description="The application's database, and the role that writes the old values. With the address of "
        "[system], it follows a fail-over. If the role cannot write, an undo asks for the application's login. "
        "Absent: that of [system]; that of [crm] for the CRM's database, or if [system] names `postgres`.",
    )
    password: Reference | None = Field(
        default=None, description="The role's password. Absent: that of [system] for the same role, else ~/.pgpass."
    )
    work_dir: Path | None = Field(
        default=None,
        description="The folder for the past copy, which holds the needed tables and the log. Absent: TMPDIR, else "
        "/var/tmp.",
    )
    audit: Path = Field(
        default=Path(local_files.RECORDS_AUDIT),
        description="The audit file, which lists each applied undo and restore.",
    )
    lock_timeout: Duration = Field(
        default=timedelta(seconds=5), description="How long to wait for a row that is locked."
    )
    statement_timeout: Duration = Field(
        default=timedelta(minutes=10), description="The time limit of one statement in the live database."
    )
    listen: Listen | None = Field(
        default=None,
        description="The loopback address of `threefold records serve`. Absent: the port of `[crm] records_url`, else "
        "8090.",
    )
    token: Reference | None = Field(
        default=None,
        description="The token of its API. Without one, only its own pages are served. Absent: `[crm] records_token`.",
    )
