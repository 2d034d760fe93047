"""Server properties that a base backup does not contain, recorded with each snapshot.

These are configuration files outside the data directory, command-line settings, logical replication slots, and
requirements for the PostgreSQL installation (extensions, locales, sort orders). They are stored as JSON, in an optional
field of the manifest's body. Missing fields have their default values, unknown fields are ignored.

The leader also stores a record as a document after each reload or restart (protect/leader/settings_recorder.py).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import PurePosixPath
from typing import Final

from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.sql_text import identifier, literal
from threefold.kernel.parsing.json_records import AsStored, NotStored, dump_record, load_record

DOCUMENT_KIND: Final = "settings"
CONF: Final = "postgresql.conf"
HBA: Final = "pg_hba.conf"
IDENT: Final = "pg_ident.conf"
_RULE_RIGHTS: Final = (
    "SELECT ON pg_hba_file_rules, pg_ident_file_mappings, pg_file_settings",
    "EXECUTE ON FUNCTION pg_hba_file_rules(), pg_ident_file_mappings(), pg_show_all_file_settings()",
)
_TIME_FORMAT: Final = "%Y%m%dT%H%M%S.%fZ"


@dataclass(frozen=True, slots=True)
class Setting:
    """A PostgreSQL setting with a non-default value.

    ``file`` is the file that sets it. It is empty for a setting from the command line, and if the file is not visible.
    """

    name: str
    value: str
    file: str = ""


@dataclass(frozen=True, slots=True)
class HbaRule:
    """A line of pg_hba.conf, as the view pg_hba_file_rules shows it."""

    type: str
    database: AsStored[Sequence[str]]
    user_name: AsStored[Sequence[str]]
    address: str | None
    netmask: str | None
    auth_method: str
    options: AsStored[Sequence[str] | None] = None


@dataclass(frozen=True, slots=True)
class IdentMapping:
    """A line of pg_ident.conf, as the view pg_ident_file_mappings shows it."""

    map_name: str
    sys_name: str
    pg_username: str


@dataclass(frozen=True, slots=True)
class LogicalSlot:
    """A logical replication slot."""

    slot_name: str
    plugin: str
    database: str
    two_phase: bool = False
    failover: bool = False

    def statement(self) -> str:
        """Return the SQL that creates this replication slot again. It must run in the slot's database."""
        options = ", false, true" if self.two_phase else ", false, false" if self.failover else ""
        failover = ", true" if self.failover else ""
        named = f"{literal(self.slot_name)}, {literal(self.plugin)}"
        return f"SELECT pg_create_logical_replication_slot({named}{options}{failover});"


@dataclass(frozen=True, slots=True)
class Collation:
    """A collation that a database uses, and how it behaved on the server (postgres/collations.py).

    - ``provider`` is c (the C library), i (ICU) or b (built in).
    - ``version`` is the version of the library that the indexes were built with, according to the catalog.
    - ``actual`` is the version of the library that the server used.
    - ``sorting`` and ``casing`` are digests of the collation's behaviour, and empty if that was not measured.

    A record of an earlier release has only the first three fields.
    """

    provider: str
    locale: str
    version: str
    ctype: str = ""
    encoding: str = ""
    rules: str = ""
    deterministic: bool = True
    actual: str = ""
    sorting: str = ""
    casing: str = ""

    @property
    def definition(self) -> Collation:
        """Return the collation without its versions and digests. On one machine, equal definitions behave alike."""
        return replace(self, version="", actual="", sorting="", casing="")


@dataclass(frozen=True, slots=True)
class DatabaseNeeds:
    """The requirements of a database for the PostgreSQL installation."""

    name: str
    collations: Sequence[Collation] = ()
    extensions: Sequence[str] | None = None  # None: the database could not be read
    lz4: bool = False  # columns are compressed with lz4
    char_indexes: Sequence[str] = ()  # quoted names of the indexes that depend on whether C's char has a sign
    locales: Sequence[str] = ()  # LC_COLLATE and LC_CTYPE, without which no client can connect
    libraries: Sequence[str] = ()  # those of its functions, as CREATE FUNCTION named them
    encoding: str = ""


@dataclass(frozen=True, slots=True)
class ServerInstallation:
    """What the server's machine offered, and so what a database may have begun to use since it was recorded.

    ``version`` is PostgreSQL's, such as 17.4. ``libc`` and ``icu`` are the collation versions of these libraries, or
    empty. Alpine's C library has no such version, and is recorded as "musl". ``build`` names the optional parts of
    PostgreSQL (postgres/build.py), and is None in the record of an earlier release.
    """

    version: str = ""
    libc: str = ""
    icu: str = ""
    extensions: Sequence[str] = ()
    locales: Sequence[str] = ()
    build: Sequence[str] | None = None


@dataclass(frozen=True, slots=True)
class ServerRecord:
    """The properties of a PostgreSQL server that a recovery needs besides its base backup.

    ``hba`` and ``ident`` are None if the role may not read them, or if the file has an error. A record without
    ``paths`` has these rules only for a file outside the data directory.
    """

    data_directory: str = ""
    role: str = ""  # the role that read these properties
    settings: Sequence[Setting] = ()
    hba: Sequence[HbaRule] | None = None
    hba_hidden: bool = False  # pg_hba.conf is outside the data directory, and the role may not read its rules
    ident: Sequence[IdentMapping] | None = None
    slots: Sequence[LogicalSlot] = ()
    databases: Sequence[DatabaseNeeds] = ()
    installation: ServerInstallation | None = None  # None: recorded by an earlier release
    paths: Mapping[str, str] = field(default_factory=dict)  # of `CONF`, `HBA` and `IDENT`
    invalid: Sequence[str] = ()  # `HBA` or `IDENT`, if the file has an error
    loaded: str = ""  # the last reload or start, by the primary's clock, in ISO 8601
    pending: Sequence[str] = ()  # settings whose new value waits for a restart
    # The names with a dot that pg_settings has; None: ``settings`` has the custom ones too, from pg_file_settings.
    known_dotted: Sequence[str] | None = ()
    processor: str = ""  # as in version(): x86_64, aarch64
    wal_linked: bool = False  # pg_wal is known to be a symbolic link
    client_trust: Mapping[str, str] = field(default_factory=dict)  # path → the PEM of authorities or revocation lists
    # The following are not stored. A snapshot sets the first, a recovery the others.
    wal_changed: NotStored[float] = 0.0  # a pg_wal that is a folder has been modified at this Unix time or later
    document: NotStored[str] = ""  # the name of the newest document that was considered
    replaces_files: NotStored[bool] = False  # the settings and rules are newer than the restored files

    @property
    def build(self) -> Sequence[str] | None:
        """Return the optional parts that the server's PostgreSQL was built with, or None if they are not recorded."""
        return self.installation.build if self.installation else None

    def in_folder(self, path: str) -> str | None:
        """Return ``path`` relative to the server's data directory, or None if it is outside or that is unknown."""
        inside = self.data_directory and PurePosixPath(path).is_relative_to(self.data_directory)
        return str(PurePosixPath(path).relative_to(self.data_directory)) if inside else None

    def location(self, name: str) -> str | None:
        """Return the path from which the server read the configuration file ``name``, relative to the data directory.

        ``name`` is `CONF`, `HBA` or `IDENT`. Returns None if the file is outside the data directory.
        """
        if name in self.paths:
            return self.in_folder(self.paths[name])
        outside = {HBA: self.hba is not None or self.hba_hidden, IDENT: self.ident is not None}
        return None if outside.get(name) and self.data_directory else name

    def with_rules_in_force(self, before: ServerRecord) -> ServerRecord:
        """Return this record with the access rules of the record ``before`` for each rules file that has an error.

        PostgreSQL keeps the earlier rules while a file has an error.
        """
        return replace(
            self,
            hba=before.hba if HBA in self.invalid else self.hba,
            ident=before.ident if IDENT in self.invalid else self.ident,
        )

    def covers(self, name: str) -> bool:
        """Decide whether the record would list the setting ``name`` if it had been set, so that absence means default.

        ``name`` is in lower case.
        """
        if not self.data_directory:  # the role lacks pg_read_all_settings
            return False
        return "." not in name or self.known_dotted is None or name in self.known_dotted

    @property
    def collations(self) -> list[Collation]:
        """Return the distinct collations of all databases that depend on a library: all but the built-in ones."""
        found = (each for database in self.databases for each in database.collations)
        return list(dict.fromkeys(each for each in found if each.provider != "b"))

    def value(self, name: str) -> str | None:
        """Return the recorded value of a setting, or None if the record lacks it, as it does for a default value."""
        return next((each.value for each in self.settings if each.name == name), None)


@dataclass(frozen=True, slots=True, order=True)
class DocumentName:
    """The name of a server record that is stored as a document. Names sort in the order of the log.

    ``line`` combines the part and the timeline (storage/quorum/log_parts.py). ``lsn`` is the primary's position when
    the record was read, so at or after the reload. ``loaded`` is the time of the reload.
    """

    line: int
    lsn: Lsn
    loaded: datetime

    def __str__(self) -> str:
        """Return the name under which the record is stored: line and LSN in hex, then the reload's time in UTC."""
        return f"{self.line:08X}-{int(self.lsn):016X}-{self.loaded.astimezone(UTC):{_TIME_FORMAT}}"

    @classmethod
    def parse(cls, name: str) -> DocumentName | None:
        """Parse the name of a stored server record, or return None for a name of another form."""
        try:
            line, lsn, loaded = name.split("-")
            return cls(int(line, 16), Lsn(int(lsn, 16)), datetime.strptime(loaded, _TIME_FORMAT).replace(tzinfo=UTC))
        except ValueError:
            return None


def grant_rules(role: str) -> str:
    """Return the SQL that allows ``role`` to read the rules of pg_hba.conf and pg_ident.conf, and custom settings."""
    return " ".join(f"GRANT {right} TO {identifier(role)};" for right in _RULE_RIGHTS)


def revoke_rules(role: str) -> str:
    """Return the SQL that takes `grant_rules` back."""
    return " ".join(f"REVOKE {right} FROM {identifier(role)};" for right in _RULE_RIGHTS)


def to_document(record: ServerRecord) -> bytes:
    """Return the body of the document in which the leader stores a server record."""
    return dump_record(record, indent=1)


def from_document(name: str, body: bytes | None) -> ServerRecord:
    """Decode the stored server record ``name``. Raises Damaged if ``body`` is invalid, or None for "not found"."""
    try:
        return load_record(ServerRecord, body or b"")
    except ValueError:
        raise Damaged(
            f"the stored settings {name} are missing or invalid", hint="run `threefold store scrub`"
        ) from None
