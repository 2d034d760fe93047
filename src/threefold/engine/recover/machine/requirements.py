"""Checks that the local PostgreSQL has what the databases need: extensions, lz4, the same collation versions.

The check runs before anything is fetched, with the snapshot's record of the server (vault/server_record.py).
"""

from __future__ import annotations

import ctypes
import mmap
import platform
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from threefold.kernel.errors import BadInput, NotFound
from threefold.kernel.sql_text import identifier
from threefold.postgres.binaries import Binaries, features
from threefold.postgres.server.accepted_settings import rejected_settings
from threefold.storage.vault.server_record import Collation, DatabaseNeeds, ServerRecord

_ICU_LIBRARY: Final = re.compile(rb"libicui18n\.so\.(\d+)")
_PROCESSORS: Final = {"amd64": "x86_64", "arm64": "aarch64", "powerpc64le": "ppc64le", "powerpc64": "ppc64"}
_VERSION_BYTES: Final = 4
_VERSION_TEXT_BYTES: Final = 20


@dataclass(frozen=True, slots=True)
class LocalFeatures:
    """The features of the local PostgreSQL.

    ``extensions``: the installed ones; None: unknown. ``versions``: of the collations that the databases use, where
    they are known.
    """

    extensions: frozenset[str] | None
    icu: bool
    lz4: bool
    versions: dict[Collation, str] = field(default_factory=dict)


def check_chosen(binaries: Binaries, settings: Mapping[str, str]) -> None:
    """Raise BadInput for a --set setting that the local PostgreSQL does not accept."""
    for name in rejected_settings(binaries, settings):
        raise BadInput(
            f"PostgreSQL {binaries.version} here does not accept {name} = {settings[name]!r}",
            hint="check the name and the value of --set; the setting's page in PostgreSQL's documentation has both",
        )


def inspect_features(binaries: Binaries, record: ServerRecord) -> LocalFeatures:
    """Inspect the installation. Raises BadInput where it cannot replay the log."""
    compression = record.value("wal_compression")
    if compression and rejected_settings(binaries, {"wal_compression": compression}):
        raise BadInput(
            f"the log contains pages compressed with {compression}, and PostgreSQL in {binaries.bin_dir} is built "
            f"without {compression}",
            hint=f"install a PostgreSQL {binaries.major} with {compression}, as the distributions' packages have it",
        )
    try:
        has = features(binaries)
        extensions, icu = has.extensions, has.icu
    except NotFound:  # no pg_config: nothing is reported as missing
        extensions, icu = None, True
    lz4 = any(each.lz4 for each in record.databases) and bool(
        rejected_settings(binaries, {"default_toast_compression": "lz4"})
    )
    collations = {each for database in record.databases for each in database.collations}
    versions = {each: version for each in collations if (version := _version(binaries, each, icu=icu))}
    return LocalFeatures(extensions, icu, not lz4, versions)


def missing_features(record: ServerRecord, offered: LocalFeatures) -> Iterator[str]:
    """A message, with a solution, for each feature that will not work on the recovered server. Pure."""
    for database in record.databases:
        wanted = set(database.extensions or ())
        if extensions := sorted(wanted - (wanted if offered.extensions is None else offered.extensions)):
            yield (
                f"database {database.name} uses extensions that are not installed here: {', '.join(extensions)}; "
                "install their packages for this PostgreSQL"
            )
        if database.lz4 and not offered.lz4:
            yield (
                f"database {database.name} has columns compressed with lz4, and PostgreSQL here is built without it: "
                "their values cannot be read; install a PostgreSQL with lz4"
            )
        yield from _collations(database, offered)


def other_processor(record: ServerRecord, here: str) -> Iterator[str]:
    """Notes for a recovery on another kind of processor. ``here``: as `platform.machine` names it. Pure."""
    old, new = (_PROCESSORS.get(name.lower(), name.lower()) for name in (record.processor, here))
    if not old or old == new:
        return
    yield (
        f"the old server had the processor {old}, and this machine has {new}. PostgreSQL does not guarantee that its "
        "files work on another one. Indexes of pg_trgm (before PostgreSQL 18) and pg_bigm, and hash indexes on "
        'the type "char", may miss rows until they are rebuilt; also those that were created after the snapshot'
    )
    for database in record.databases:
        if database.char_indexes:
            statements = " ".join(f"REINDEX INDEX {name};" for name in database.char_indexes)
            yield f"after the recovery, in database {database.name}: {statements}"
        elif database.extensions is None:
            yield f"the indexes of database {database.name} are unknown: REINDEX DATABASE {identifier(database.name)};"


def _collations(database: DatabaseNeeds, offered: LocalFeatures) -> Iterator[str]:
    if not offered.icu and any(each.provider == "i" for each in database.collations):
        yield (
            f"database {database.name} sorts by ICU, and PostgreSQL here is built without it: what depends on that "
            "order cannot be used; install a PostgreSQL with ICU"
        )
        return
    for each in database.collations:
        local_version = offered.versions.get(each, each.version)
        if local_version != each.version:
            library = "ICU" if each.provider == "i" else "the C library"
            quoted = identifier(database.name)
            yield (
                f"database {database.name} sorts {each.locale} by {library} {each.version}, "
                f"and here it is {local_version}: indexes on text may be out of order; "
                f"after the recovery: REINDEX DATABASE {quoted}; "
                f"ALTER DATABASE {quoted} REFRESH COLLATION VERSION;"
            )


def _version(binaries: Binaries, collation: Collation, *, icu: bool) -> str:
    """The collation version that the local PostgreSQL would record; "": unknown."""
    if collation.provider == "c":
        return platform.libc_ver()[1] if platform.libc_ver()[0] == "glibc" else ""
    return _icu_version(binaries, collation.locale) if collation.provider == "i" and icu else ""


def _icu_version(binaries: Binaries, locale: str) -> str:
    """ICU's version for a locale. Its function names contain the major version, which the postgres program links to."""
    with (
        (binaries.bin_dir / "postgres").open("rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as program,
    ):
        linked = _ICU_LIBRARY.search(program)
        major = linked[1].decode() if linked else ""
    try:
        collator, common = (ctypes.CDLL(f"lib{name}.so.{major}") for name in ("icui18n", "icuuc"))
        opened = getattr(collator, f"ucol_open_{major}")
        opened.restype = ctypes.c_void_p
        status = ctypes.c_int(0)
        handle = ctypes.c_void_p(opened(locale.encode(), ctypes.byref(status)))
        if status.value > 0 or not handle:
            return ""
        version = (ctypes.c_uint8 * _VERSION_BYTES)()
        text = ctypes.create_string_buffer(_VERSION_TEXT_BYTES)
        getattr(collator, f"ucol_getVersion_{major}")(handle, version)
        getattr(common, f"u_versionToString_{major}")(version, text)
        getattr(collator, f"ucol_close_{major}")(handle)
    except (OSError, AttributeError):
        return ""
    return text.value.decode()
