"""Reads threefold.toml and the environment into frozen settings.

The settings hold plain values; other modules build clocks, stores and keyrings from them. The
environment overrides the file: ``THREEFOLD_SYSTEM__DSN`` replaces ``dsn`` of ``[system]``.

Secrets are given by reference (``env:NAME``, ``file:PATH``, relative to the file's folder) and read when they are
needed, so that settings can be shown and logged. An unknown key is an error, so that a misspelt ``durability`` does not
silently fall back to the default.

The docstring of each section and the description of each key are the text of the reference: after a change, run
`make reference`. They are Markdown. A last sentence "Absent: ..." says what applies without the key.
"""

from __future__ import annotations

import difflib
import os
from collections.abc import Collection
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any, Final, Literal, TypeVar, get_args
from urllib.parse import urlsplit

from psycopg.conninfo import conninfo_to_dict, make_conninfo
from pydantic import AfterValidator, AwareDatetime, BaseModel, Field, ValidationError, WrapValidator, model_validator
from pydantic.fields import FieldInfo
from pydantic_settings import BaseSettings, PydanticBaseSettingsSource, SettingsConfigDict

from threefold.kernel import local_files
from threefold.kernel.disk import secret_file
from threefold.kernel.errors import BadInput, NoSettings
from threefold.kernel.installation import has_crm
from threefold.kernel.majority import QUORUM
from threefold.kernel.parsing import text_file
from threefold.kernel.parsing.toml_text import parse_toml
from threefold.settings.sections import IF_LOST
from threefold.settings.sections.alerts_section import AlertsSection
from threefold.settings.sections.crm_sections import CrmSection
from threefold.settings.sections.desk_section import DeskSection
from threefold.settings.sections.drill_section import DrillSection
from threefold.settings.sections.failover_sections import CallsSection, CatchUpSection, FailoverSection
from threefold.settings.sections.files_section import FileSet, check_names, waiting_standbys
from threefold.settings.sections.snapshot_sections import LocksSection, RetentionSection, SnapshotSection
from threefold.settings.sections.store_section import Store
from threefold.settings.sections.values import (
    Dsn,
    Duration,
    Listen,
    Name,
    Reference,
    Section,
    WaitLimit,
    public_url_warnings,
    secret_warning,
    warn_of_secret,
)
from threefold.settings.sections.web_sections import ConsoleSection, PlanIfValid, PlanSection, none_if_invalid

_MAX_AMOUNT: Final = 10**15  # keeps every product of amounts finite


class CostSection(Section):
    """Assumptions for [`threefold cost`](docs/howto/know-the-cost.md), in the currency of the price table."""

    prices: Path | None = Field(default=None, description="Your own price table. Absent: the included one.")
    setup_hours: float = Field(default=16, ge=0, le=_MAX_AMOUNT, description="Hours of work to set up the protection.")
    hour_of_work: float = Field(default=60, ge=0, le=_MAX_AMOUNT, description="The cost of an hour of work.")
    years: float = Field(
        default=3,
        ge=0.001,
        le=_MAX_AMOUNT,
        description="The number of years over which the starting expenditure is spread.",
    )
    disasters_per_year: float = Field(
        default=0.05,
        ge=0,
        le=_MAX_AMOUNT,
        description="How often a year the primary's site is lost: 0.05 is once in twenty years.",
    )
    store_lost_per_year: float = Field(
        default=0.01, ge=0, le=1, description="The probability that a provider loses all data of a store within a year."
    )
    hour_of_downtime: float = Field(
        default=500, ge=0, le=_MAX_AMOUNT, description="The cost of an hour without the application."
    )
    lost_change: float = Field(
        default=5, ge=0, le=_MAX_AMOUNT, description="The cost of one confirmed change that `async` durability loses."
    )
    everything: float = Field(default=500000, ge=0, le=_MAX_AMOUNT, description="The cost of losing all data.")
    notice: Duration = Field(
        default=timedelta(minutes=10),
        description="The time until a person acts, unless a warm standby takes over automatically.",
    )


class RecordsSection(Section):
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


class SourceSection(Section):
    """A [managed PostgreSQL](docs/howto/managed-postgresql.md), of which the server of [system] keeps a copy."""

    dsn: Dsn = Field(
        description="The connection string of the managed database, for a role that may replicate and is a member of "
        "the tables' owners. It must also work on the host of the copy."
    )
    password: Reference | None = Field(default=None, description="That role's password.")
    copy_user: str | None = Field(
        default=None, description="A superuser of the server of [system]. Absent: the role of [system]."
    )
    copy_password: Reference | None = Field(
        default=None, description="That superuser's password. Absent: that of [system] for the same role."
    )
    database: str | None = Field(
        default=None,
        min_length=1,
        description="The name of the copy's database. Absent: that of the source; for `postgres`, the system's name.",
    )
    passwords: dict[str, Reference] | None = Field(
        default=None, description="The password of each role that logs in to the copy."
    )
    replica_identity: Literal["keyless", "all", "keep"] = Field(
        default="keyless",
        description="Which tables of the source get REPLICA IDENTITY FULL: those without a key, all of them, or with "
        "`keep` none.",
    )
    exclude_schemas: tuple[str, ...] = Field(default=(), description="Schemas that are not copied.")
    exclude_extensions: tuple[str, ...] = Field(
        default=(), description="Extensions that are left out, besides those that the copy's server lacks."
    )
    exclude_tables: tuple[str, ...] = Field(
        default=(), description="Tables whose rows are not copied, as schema.table; `*` matches any text."
    )
    exclude_large_objects: bool = Field(default=False, description="Accept that large objects are not copied.")
    interval: Duration = Field(
        default=timedelta(seconds=10),
        ge=timedelta(milliseconds=100),
        description="How often the schema, the sequences and the lag are read.",
    )
    max_lag: Duration = Field(
        default=timedelta(seconds=60), description="A copy that is further behind is unprotected."
    )
    compare_every: Duration = Field(
        default=timedelta(hours=24), description="How often each table's row count and checksum are compared."
    )
    sequence_margin: int = Field(default=1000, ge=0, description="How many values each sequence skips at a promotion.")


class SystemSection(Section):
    """The protected PostgreSQL."""

    name: Name = Field(
        description="The log's name in the stores, which several systems can share. Lower-case letters, digits and "
        "hyphens."
    )
    dsn: Dsn = Field(
        description="The primary, as libpq keywords or a postgresql:// address, without the password. The role needs "
        "REPLICATION and pg_monitor."
    )
    password: Reference | None = Field(default=None, description="The role's password. Absent: ~/.pgpass.")
    site: str = Field(default="", description="The name of the primary's site.")
    data_dir: Path | None = Field(
        default=None, description="The primary's data folder, on its own host. Only a fail-back needs it."
    )
    listen: Listen | None = Field(
        default=None, description="The primary's address after a fail-back. Absent: as in `dsn`."
    )
    durability: Literal["sync", "async"] = Field(
        default="sync",
        description="`sync` confirms a commit when two of the three stores have it. `async` confirms it when the "
        "protection service has it, so a disaster can lose the changes of the last `max_lag`.",
    )
    max_lag: Duration = Field(
        default=timedelta(seconds=1),
        description="With `async`, the longest time until a change is on two stores. Beyond it, commits wait.",
    )
    max_wait: WaitLimit = Field(
        default=None,
        description="How long a commit waits for the stores before [work goes on "
        "unprotected](docs/howto/limit-the-wait.md): at least 5s, or `forever`. Absent: forever.",
    )
    guard_dir: Path = Field(
        default=Path(local_files.GUARD), description="The folder for what the guard must know at a restart."
    )
    # `init` writes this key. It is not in [retention], so that a script can still append that section to a new file.
    log_between_copies: bool = Field(
        default=True,
        description="Whether every moment since the oldest daily, weekly or monthly snapshot can be recovered. With "
        "false, which `threefold init` writes, the snapshots before `[retention] pitr` are [single "
        "moments](docs/howto/prune-old-snapshots.md#old-copies), which need much less room.",
    )
    after_switch: int = Field(
        default=0, ge=0, description="`dsn` replaces the primary of each switch up to this number. A recovery sets it."
    )
    as_of: AwareDatetime | None = Field(
        default=None,
        description="The stores are only read, as they were at this time. The option `--as-of` sets it [after an "
        "attack](docs/howto/survive-an-attack.md), and such a folder protects nothing.",
    )
    accept: tuple[str, ...] = Field(
        default=(),
        description="The ids of [accepted findings](docs/reference/checks.md#accept-a-finding), and accepted gaps in "
        "the protection of files, such as `link:uploads/archive`. `*` stands for any text.",
    )


class KeysSection(Section):
    """The keys that encrypt all data before it is sent to the stores.

    The key file has one key a line, in base64, the oldest first; `next:` marks a prepared one. `threefold keys` updates
    both files, but not an `env:` reference.
    """

    master: Reference = Field(
        description="The [key file](docs/howto/keep-the-key.md). A site without it uses the passphrase or two shares."
    )
    wrapped: Reference | None = Field(
        default=None,
        description="The same keys, encrypted with the passphrase, which `threefold protect` copies to a new log. "
        "Without them, a recovery needs the key file until you run `threefold keys rotate --passphrase` or `threefold "
        "keys split`.",
    )


class RecoverySection(Section):
    """The site that takes over, where the recovered PostgreSQL runs."""

    site: str = Field(default="", description="The name of the recovery site.")
    standby: Literal["cold", "warm"] = Field(
        default="cold",
        description="`cold` restores when needed. With `warm`, `threefold protect` starts `threefold standby`, which "
        "keeps [a running copy](docs/explanation/failover.md#the-warm-standby).",
    )
    data_dir: Path | None = Field(
        default=None, description="The standby's data folder, and the default of `recover --into`."
    )
    listen: Listen = Field(
        default="127.0.0.1:5433", description="The address of this site's PostgreSQL, as a standby and as the primary."
    )
    dsn: Dsn | None = Field(
        default=None,
        description="How other machines reach this site's PostgreSQL, with the primary's roles and passwords. Absent: "
        "that of [system], at `listen`.",
    )
    binaries: Path | None = Field(
        default=None,
        description="The folder of PostgreSQL's programs; `{major}` stands for the version. Absent: "
        "[searched](docs/reference/postgresql.md#programs-for-a-recovery).",
    )


@dataclass(frozen=True, slots=True)
class Site:
    """One of the two sites that can run the primary."""

    name: str
    dsn: str  # without the password
    listen: str  # host:port
    data_dir: Path | None  # absolute


class _File(BaseSettings):
    """Common to all readers of threefold.toml: the environment overrides the file, secrets are read when needed."""

    model_config = SettingsConfigDict(
        frozen=True, extra="forbid", env_prefix="THREEFOLD_", env_nested_delimiter="__", case_sensitive=False
    )

    folder: Path = Field(default=Path(), exclude=True)  # the file's folder, which relative paths start at

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        del settings_cls, dotenv_settings, file_secret_settings
        return env_settings, init_settings

    def path(self, path: Path) -> Path:
        """Resolve a path from the settings: relative ones start at the file's folder."""
        return self.folder / path.expanduser()

    def secret(self, reference: str) -> str:
        """Read the secret that a reference names, as text.

        Raises as `secret_bytes` does; no error contains the secret.
        """
        text = text_file.stripped(text_file.decode(self.secret_bytes(reference), reference))
        if warning := secret_warning(text):
            warn_of_secret(reference, warning)
        return text

    def secret_bytes(self, reference: str) -> bytes:
        """Read a secret. Raises BadInput where it is not available, Refused for a file that other users may read."""
        scheme, _, rest = reference.partition(":")
        if scheme == "env":
            value = os.environ.get(rest)
            if value is None:
                raise BadInput(
                    f"the environment variable {rest} is not set",
                    hint=text_file.invisible_hint(rest)
                    or f"set it, or replace {reference} by file:PATH in the settings in {self.folder.absolute()}. "
                    "Services read their variables from the .env file that is named like the settings",
                )
            return os.fsencode(value)
        hint = f"the settings refer to {reference}; relative paths start at {self.folder or '.'}"
        return secret_file.read(self.path(Path(rest)), hint=hint)


class CrmSettings(_File):
    """The part of the file that the CRM needs: it may run on a machine without the stores and the keys."""

    model_config = SettingsConfigDict(extra="ignore")

    crm: CrmSection
    desk: DeskSection = DeskSection()
    plan: PlanIfValid = None
    calls: Annotated[CallsSection | None, WrapValidator(none_if_invalid)] = None  # a fault must not stop the CRM
    console: ConsoleSection = ConsoleSection()

    def warnings(self) -> list[str]:
        """Settings that are valid, but limit what works."""
        return public_url_warnings(self.crm.public_url)


class Settings(_File):
    """The whole file, read by `load`."""

    system: SystemSection
    keys: KeysSection
    store: tuple[Store, ...] = Field(
        min_length=3, max_length=4, description="Three stores, and during a replacement the new one as a fourth."
    )
    files: Annotated[tuple[FileSet, ...], AfterValidator(check_names)] = ()
    recovery: RecoverySection = RecoverySection()
    failover: FailoverSection = FailoverSection()
    snapshot: SnapshotSection = SnapshotSection()
    retention: RetentionSection = RetentionSection()
    locks: LocksSection = LocksSection()
    cost: CostSection = CostSection()
    records: RecordsSection = RecordsSection()
    alerts: AlertsSection = AlertsSection()
    drill: DrillSection = DrillSection()
    plan: PlanSection = PlanSection()
    console: ConsoleSection = ConsoleSection()
    calls: CallsSection = CallsSection()
    catch_up: CatchUpSection = CatchUpSection()
    crm: CrmSection | None = None
    desk: DeskSection = DeskSection()
    source: SourceSection | None = None

    @model_validator(mode="after")
    def _different_names(self) -> Settings:
        if len({s.name for s in self.store}) < len(self.store):
            raise ValueError("two stores have the same name")
        joining = [s for s in self.store if s.replaces]
        if len(joining) > 1:
            raise ValueError("two stores have `replaces`: only one store can be replaced at a time")
        if len(self.store) > 3 and (not joining or joining[0].replaces not in {s.name for s in self.store}):
            raise ValueError(
                "exactly three [[store]] tables are needed; a fourth one needs `replaces` with another's name"
            )
        if any(s.replaces == s.name for s in joining):
            raise ValueError("a store cannot replace itself: give the new store another name")
        return self

    @model_validator(mode="after")
    def _lockable(self) -> Settings:
        for store in self.store:
            if store.name in self.locked_stores and (not store.kind.speaks_s3 or store.access_key_id is None):
                raise ValueError(
                    f"store {store.name} cannot lock objects: that needs an s3:// url with access_key_id and "
                    "secret_access_key; set lock = false for it, and see docs/howto/survive-an-attack.md"
                )
        return self

    @model_validator(mode="after")
    def _limit_keeps_the_fence(self) -> Settings:
        if self.system.max_wait is not None and (obstacle := self.needs_unlimited_wait):
            raise ValueError(f'[system] max_wait cannot be used with {obstacle}; remove one, or write "forever"')
        return self

    @property
    def needs_unlimited_wait(self) -> str:
        """The setting that is safe only while no guard confirms commits, with the reason; "" if there is none."""
        fence = "a former primary is stopped only by its waiting commits"
        if self.failover.policy == "automatic":
            return f'[failover] policy = "automatic", because {fence}'
        if self.catch_up.token is not None:
            return f"[catch_up], because {fence}"
        return "[source], because the source would delete changes that the stores lack" if self.source else ""

    @property
    def locked_stores(self) -> tuple[str, ...]:
        """The names of the stores that have retention locks."""
        lockable = (store.name for store in self.store if store.lock and store.kind.is_bucket)
        return tuple(lockable) if self.locks.period else ()

    @property
    def files_standbys(self) -> tuple[str, ...]:
        """The standby names of the files agents that commits are meant to wait for. A managed source cannot wait."""
        return () if self.source else waiting_standbys(self.files)

    @property
    def calls_spool(self) -> Path:
        """The folder for the records of call switches that the stores have not taken."""
        return self.path(Path(f"{self.system.name}-calls-not-logged"))

    @property
    def runs_crm(self) -> bool:
        """Whether the settings ask for the included CRM, and this installation can run it."""
        return self.crm is not None and has_crm()

    @property
    def records_token(self) -> str | None:
        """The reference to the token of `threefold records serve`."""
        return self.records.token or (self.crm.records_token if self.crm else None)

    @property
    def records_listen(self) -> str:
        """The address of `threefold records serve`."""
        port = urlsplit(self.crm.records_url).port if self.crm and self.crm.records_url else None
        return self.records.listen or f"127.0.0.1:{port or 8090}"

    def sites(self) -> tuple[Site, Site]:
        """The primary's site and the recovery site. Raises BadInput where both have the same name."""
        primary, recovery = self.system.site or "primary", self.recovery.site or "recovery"
        if primary == recovery:
            raise BadInput(
                f"[system] site and [recovery] site are both {primary!r}",
                hint="give the two sites different names",
            )
        primary_dsn = conninfo_to_dict(self.system.dsn)
        host, _, port = self.recovery.listen.rpartition(":")
        kept: dict[str, Any] = {k: v for k, v in primary_dsn.items() if k not in {"hostaddr", "target_session_attrs"}}
        listen = self.system.listen or f"{primary_dsn.get('host', '127.0.0.1')}:{primary_dsn.get('port', 5432)}"
        return (
            Site(primary, self.system.dsn, listen, self.path(self.system.data_dir) if self.system.data_dir else None),
            Site(
                recovery,
                self.recovery.dsn or make_conninfo("", **kept | {"host": host, "port": port}),
                self.recovery.listen,
                self.path(self.recovery.data_dir) if self.recovery.data_dir else None,
            ),
        )

    def warnings(self, *, also_accepted: bool = False) -> list[str]:
        """Settings that are valid, but risky."""
        found = []
        if self.locks.period and len(self.locked_stores) < QUORUM:
            found.append(
                "fewer than two stores have retention locks: an object that a locked store does not have yet has no "
                "lock"
            )
        domains = {(s.provider or ("" if s.kind.is_bucket else s.host), s.region) for s in self.store}
        if len(domains) > 1 or ("failure-domains" in self.system.accept and not also_accepted):
            return found
        provider, region = domains.pop()
        domain = f"{provider or 'no provider given'}, {region or 'no region given'}"
        return [*found, f"all three stores are in one failure domain ({domain}): one outage may take all of them"]


_SettingsT = TypeVar("_SettingsT", Settings, CrmSettings)


def load(path: Path) -> Settings:
    """Read and validate the settings. Raises BadInput, with the line or key that is wrong."""
    return _load(Settings, path)


def load_tables(path: Path, tables: dict[str, Any]) -> Settings:
    """Validate the tables that were read from ``path`` earlier, and return the settings as `load` does."""
    return _load(Settings, path, tables)


def load_without_invalid(path: Path, sections: Collection[str]) -> tuple[Settings, list[BadInput]]:
    """Load the settings with defaults for each invalid one of ``sections``, and also return the errors of those."""
    data = read_tables(path)
    errors: list[BadInput] = []
    while True:
        try:
            return Settings(**data | {"folder": path.resolve().parent}), errors
        except ValidationError as error:
            invalid = {each["loc"][0] if each["loc"] else "" for each in error.errors()}
            if not invalid <= {*sections}:
                raise _explain(path, error) from None
            errors.append(_explain(path, error))
            data = {name: table for name, table in data.items() if name not in invalid}


def load_crm(path: Path) -> CrmSettings:
    """Read the CRM's part only. Raises as `load` does."""
    return _load(CrmSettings, path)


def read_tables(path: Path) -> dict[str, Any]:
    """Parse the file without validating the settings. Raises BadInput."""
    try:
        text = text_file.read_text(path)
    except text_file.FileMissing:
        raise NoSettings(
            f"{path} not found",
            hint=f"create it with `threefold init`, or name another with --config FILE or --system NAME; {IF_LOST}",
        ) from None
    return parse_toml(text, str(path), hint="text values need quotes")


def _load(model: type[_SettingsT], path: Path, tables: dict[str, Any] | None = None) -> _SettingsT:
    data = (tables or read_tables(path)) | {"folder": path.resolve().parent}
    try:
        return model(**data)
    except ValidationError as error:
        raise _explain(path, error) from None


def _explain(path: Path, error: ValidationError) -> BadInput:
    """The first validation error, with the key as it is written in the file."""
    problems = error.errors(include_url=False, include_input=False)
    # A misspelt key is also reported as missing. The unknown key is the cause.
    problem = next((each for each in problems if each["type"] == "extra_forbidden"), problems[0])
    loc = problem["loc"]
    key = ".".join(str(part + 1) if isinstance(part, int) else part for part in loc)
    if problem["type"] == "extra_forbidden":
        known = _keys_at(loc[:-1])
        near = difflib.get_close_matches(str(loc[-1]).lower(), known, n=1, cutoff=0.5)
        hint = f"did you mean {near[0]}?" if near else f"valid keys here: {', '.join(known)}"
        return BadInput(f"{path}: unknown key {key}", hint=hint)
    if loc and loc[0] == "store" and problem["type"] in {"too_long", "too_short", "missing"} and len(loc) <= 2:
        return BadInput(
            f"{path}: exactly three [[store]] tables are needed",
            hint="a save is safe when two of three stores have it; see docs/explanation/quorum-log.md",
        )
    if problem["type"] == "missing":
        return BadInput(f"{path}: {key} is missing", hint="docs/reference/configuration.md describes every key")
    if problem["type"] == "tuple_type":
        return BadInput(f"{path}: {key} must be a list", hint='write its values in brackets, as in ["first", "second"]')
    message = problem["msg"].removeprefix("Value error, ")
    return BadInput(f"{path}: {key or 'settings'}: {message[:1].lower()}{message[1:]}")


def _keys_at(loc: tuple[int | str, ...]) -> list[str]:
    model: type[BaseModel] = Settings
    for part in loc:
        if isinstance(part, str):
            model = section_of(model.model_fields[part])
    return [name for name, field in model.model_fields.items() if not field.exclude]


def section_of(field: FieldInfo) -> type[BaseModel]:
    """The model of a top-level field's section; for the tuple of stores, that of one store."""
    annotation: Any = field.annotation
    section: type[BaseModel] = (get_args(annotation) or (annotation,))[0]
    return section
