"""The section [drill] and its named plans, [[drill.plan]]."""

from __future__ import annotations

from datetime import date, timedelta
from pathlib import Path
from typing import Annotated, Final

from pydantic import BeforeValidator, Field, field_validator, model_validator

from threefold.kernel import local_files
from threefold.settings.sections.values import Address, Duration, Label, Name, Section, duration

DEFAULT_PLAN: Final = "default"
_INTERVAL_DAYS: Final = {
    1: ("daily", "day"),
    7: ("weekly", "week"),
    30: ("monthly", "month", "1 month"),
    91: ("quarterly", "quarter", "3 months"),
    182: ("twice a year", "half-yearly", "6 months"),
    365: ("yearly", "year", "1 year", "1y", "12 months"),
}


def drill_interval(text: object) -> timedelta:
    """A duration, or a word such as quarterly. Raises ValueError."""
    plain = " ".join(str(text).lower().split())
    days = next((days for days, names in _INTERVAL_DAYS.items() if plain in names), None)
    return timedelta(days=days) if days else duration(text)


class DrillPlan(Section):
    """A plan for `threefold drill run --plan NAME`. Without that option, the plan named `default` is used."""

    name: Name = Field(description="The plan's name.")
    scenario: Label = Field(
        default="The primary site and its database are lost. The newest state is recovered from the stores.",
        description="The disaster that the drill assumes, for the report.",
    )
    rto: Duration | None = Field(
        default=None, description="The longest acceptable recovery time. Absent: that of the CRM's plan, if it has one."
    )
    rpo: Duration | None = Field(
        default=None,
        description="The longest acceptable period of lost changes. Absent: that of the CRM's plan, else 0s.",
    )
    version: Label = Field(
        default="", description="The version of your recovery plan, for the report. Absent: that of the CRM's plan."
    )
    approved_by: Label = Field(
        default="", description="Who approved your recovery plan. Absent: who approved the CRM's plan."
    )
    participants: dict[Label, Label] = Field(
        default={},
        description='Who takes part, by role, such as `{ "Database" = "A. Meyer" }`. Absent: the board of the CRM\'s '
        "plan.",
    )
    command: str | None = Field(
        default=None,
        min_length=1,
        description="A shell command that checks the copy, and exits with 0 if it works. It runs in the folder of the "
        "settings. It gets the copy in PGHOST, PGPORT, PGUSER, PGPASSWORD, PGDATABASE and DATABASE_URL, and each set "
        "of files in THREEFOLD_DRILL_FILES_NAME.",
    )
    command_ports: tuple[Annotated[int, Field(ge=1, le=65535)], ...] = Field(
        default=(),
        description="Further TCP ports to which `command` may connect, such as that of a server that it starts.",
    )
    isolate_command: bool = Field(
        default=True,
        description="Deny `command` all connections except to the copy and to `command_ports`, and production's "
        "files. Turn it off for a command that needs Docker, sudo or DNS; it can then reach production, and the "
        "report says so.",
    )
    url: Address | None = Field(
        default=None,
        description="The application check: a page of a test instance of your application, which reads and writes "
        "in the copy at `port`, and answers with a status from 200 to 299.",
    )
    port: int | None = Field(
        default=None,
        ge=1,
        le=65535,
        description="The port on 127.0.0.1 at which the test instance behind `url` expects the copy.",
    )
    database: Label | None = Field(
        default=None, description="The database that `command` gets. Absent: that of [crm], else of [system]."
    )
    user: Label | None = Field(
        default=None,
        description="The role that `command` gets, with a password that is valid only in the copy. Absent: the "
        "owner of the database.",
    )
    timeout: Duration = Field(
        default=timedelta(minutes=5), gt=timedelta(0), description="The time limit of each application check."
    )
    owner: Label = Field(
        default="", description="Who has to resolve deviations. Absent: the first participant, else the operator."
    )
    resolve_days: int = Field(default=30, ge=0, le=3650, description="The number of days for resolving a deviation.")

    @model_validator(mode="after")
    def _url_with_port(self) -> DrillPlan:
        if (self.url is None) != (self.port is None):
            raise ValueError("url and port are required together: the test instance connects to the copy at that port")
        return self


class DrillSection(Section):
    """For [drills](docs/howto/run-a-drill.md), the recoveries that prove the protection."""

    every: Annotated[timedelta, BeforeValidator(drill_interval)] = Field(
        default=timedelta(days=182),
        gt=timedelta(0),
        description="The time from a passed drill until the next one is due. You can also write `monthly`, "
        "`quarterly` or `yearly`.",
    )
    next_due: date | None = Field(
        default=None,
        description="The day on which the next drill is due, such as 2027-03-01. It applies until a drill passes on "
        "or after that day.",
    )
    reports: Path = Field(
        default=Path(local_files.DRILLS),
        description="The folder for the reports. Each system has a subfolder with its name.",
    )
    work_dir: Path | None = Field(
        default=None,
        description="The folder for the copy, which is as large as the server's data. Absent: TMPDIR, else /var/tmp.",
    )
    plan: tuple[DrillPlan, ...] = Field(default=(), description="The named plans.")

    @field_validator("plan", mode="before")
    @classmethod
    def _list_of_tables(cls, value: object) -> object:
        if isinstance(value, dict):
            raise ValueError("write [[drill.plan]], with two brackets")  # noqa: TRY004 - pydantic reports this type
        return value

    @model_validator(mode="after")
    def _distinct_names(self) -> DrillSection:
        names = [each.name for each in self.plan]
        if twice := next((name for name in names if names.count(name) > 1), None):
            raise ValueError(f"two [[drill.plan]] tables have the name {twice}")
        return self

    def named(self, name: str) -> DrillPlan | None:
        """The plan with that name. The default plan always exists."""
        built_in = DrillPlan(name=DEFAULT_PLAN) if name == DEFAULT_PLAN else None
        return next((each for each in self.plan if each.name == name), built_in)
