"""Says what a machine needs to recover a server: for `check`, and for the recovery sheet. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from threefold.kernel.output.sql_text import setting_list
from threefold.recover.machine import packages
from threefold.recover.machine.packages import Installer
from threefold.storage.vault.server_record import DatabaseNeeds, ServerRecord


@dataclass(frozen=True, slots=True)
class Need:
    """Something that a recovery machine must have, such as a locale or an extension.

    ``command`` installs it on Debian and Ubuntu, and is "" if no such command is known.
    """

    what: str
    command: str = ""


def machine_needs(record: ServerRecord, major: int) -> list[Need]:
    """List what a machine needs for the server of this record: the programs, locales, extensions and libraries."""
    apt = Installer.APT
    release = f"{record.installation.version} or a later {major}.x" if record.installation else str(major)
    built_with = record.build or [
        *["ICU"] * any(each.provider == "i" for each in record.collations),
        *["lz4"] * any(each.lz4 for each in record.databases),
    ]
    programs = f"PostgreSQL {release}" + (f", with {listed(built_with)}" if built_with else "")
    return [
        Need(programs, packages.for_programs(major, apt)),
        *(
            Need(f"the locale {name}", packages.for_locale(name, encoding, apt))
            for name, encoding in locales_in_use(record).items()
            if not name.upper().startswith("C.")  # every current C library has C.UTF-8
        ),
        *module_needs(record, major),
    ]


def module_needs(record: ServerRecord, major: int) -> list[Need]:
    """List the server's extensions and libraries that do not come with PostgreSQL."""
    apt = Installer.APT
    extensions = sorted(extensions_in_use(record))
    modules = {name: f"the extension {name}" for name in extensions}
    for name in map(packages.module_name, preloaded_libraries(record)):
        modules.setdefault(name, f"the library {name}")
    own_files = sorted({name for each in record.databases for name in each.libraries if name.startswith("/")})
    return [
        *(
            Need(what, command if (command := packages.for_module(name, major, apt)).startswith("apt-get") else "")
            for name, what in modules.items()
            if not packages.is_contrib(name)
        ),
        *(Need(f"the library {name}, which no store has") for name in own_files),
    ]


def listed(names: Sequence[str]) -> str:
    """Join one or more names for a sentence, as in "ICU, lz4 and TLS"."""
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last


def locales_in_use(record: ServerRecord) -> dict[str, str]:
    """Return the locales of the C library that the databases use, each with the encoding of such a database.

    C and POSIX are left out.
    """
    found: dict[str, str] = {}
    for database in record.databases:
        of_collations = (
            name for each in database.collations if each.provider == "c" for name in (each.locale, each.ctype)
        )
        found |= dict.fromkeys((*database.locales, *of_collations), database.encoding)
    return {name: found[name] for name in sorted(found.keys() - {"", "C", "POSIX"})}


def extensions_in_use(record: ServerRecord) -> set[str]:
    """Return the names of the extensions in any of the server's databases, without plpgsql."""
    return {name for each in record.databases for name in each.extensions or ()} - {"plpgsql"}


def with_databases(record: ServerRecord, databases: Sequence[DatabaseNeeds]) -> ServerRecord:
    """Return the record with the databases as they are after a replay, in place of the recorded ones.

    An extension that the record does not know was created later, so the old server had its package by then.
    """
    now = replace(record, databases=databases)
    if record.installation is None:
        return now
    extensions = (*record.installation.extensions, *sorted(extensions_in_use(now) - extensions_in_use(record)))
    return replace(now, installation=replace(record.installation, extensions=extensions))


def preloaded_libraries(record: ServerRecord) -> list[str]:
    """List the libraries that the server's shared, session and local preload settings name."""
    preloads = (each for each in record.settings if each.name.endswith("_preload_libraries"))
    return list(dict.fromkeys(each for setting in preloads for each in setting_list(setting.value)))
