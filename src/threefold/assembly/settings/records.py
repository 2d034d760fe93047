"""The section [records]: the role with which `threefold records` writes, and where it keeps its files."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

from pydantic import Field

from threefold.assembly.settings.values import Dsn, Duration, Listen, Reference, Section
from threefold.kernel import local_files


class Records(Section):
    """`threefold records`: taking back a wrong change."""

    dsn: Dsn | None = Field(
        default=None,
        description="The connection string of the application's database, for the role that writes the old values. "
        "With the address of [system], it follows a fail-over. Absent: that of [system]; an undo then asks for "
        "the application's login.",
    )
    password: Reference | None = Field(
        default=None,
        description="The role's password, by reference. Absent: that of [system] for the same role, otherwise libpq "
        "looks into ~/.pgpass.",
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
        default=timedelta(seconds=5), description="How long to wait for a row that is locked. A duration."
    )
    statement_timeout: Duration = Field(
        default=timedelta(minutes=10), description="The time limit of one statement in the live database. A duration."
    )
    listen: Listen | None = Field(
        default=None,
        description="The loopback address on which `threefold records serve` listens. Absent: 127.0.0.1 with the port "
        "of [crm] records_url, else 8090.",
    )
    token: Reference | None = Field(
        default=None,
        description="The token with which the CRM calls `threefold records serve`, by reference. Absent: [crm] "
        "records_token; without both, only its own pages are served.",
    )
