"""Compares what a server needs with what this machine offers, and names what is missing. Pure.

The needs are in the record of the old server (vault/server_record.py). offer.py inspects the machine.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final

from threefold.kernel.output.sql_text import identifier
from threefold.kernel.output.words import plural, together
from threefold.postgres.build import BUILD_OPTIONS
from threefold.recover.machine import needs
from threefold.recover.machine.needs import (
    PackageManager,
    extensions_in_use,
    locales_in_use,
    preloaded_libraries,
)
from threefold.storage.vault.server_record import DatabaseNeeds, ServerRecord

LACKS: Final = "this machine lacks"
_PROCESSORS: Final = {"amd64": "x86_64", "arm64": "aarch64", "powerpc64le": "ppc64le", "powerpc64": "ppc64"}
_SEARCH_PATHS: Final = ("dynamic_library_path", "extension_control_path")
_NAMED_DATABASES: Final = 3


@dataclass(frozen=True, slots=True)
class Offer:
    """What this machine and its PostgreSQL have of the things that one server needs.

    ``extensions`` has the installed extensions, or is None if they are unknown. ``missing_locales`` and
    ``missing_libraries`` have those that the server's record names, and this machine lacks. ``missing_options`` has
    the optional parts that this PostgreSQL was built without.
    """

    version: str
    major: int
    extensions: frozenset[str] | None = None
    missing_options: frozenset[str] = frozenset()
    missing_locales: frozenset[str] = frozenset()
    missing_libraries: frozenset[str] = frozenset()
    installer: PackageManager = PackageManager.APT


class LackEffect(Enum):
    """What a lack means for the recovered server."""

    WORKS = auto()  # it is only named
    MAY_FAIL = auto()  # the old server's build had it, and no catalog shows whether it was used
    PARTLY_WORKS = auto()  # some tables or functions fail, and PostgreSQL says so
    UNUSABLE = auto()  # clients cannot connect, or the order of the indexes cannot be checked


@dataclass(frozen=True, slots=True)
class MachineLack:
    """Something that the server needs and this machine lacks, with the command that installs it.

    ``what`` continues the words "this machine lacks". ``subject`` replaces a long one in the id of a finding.
    """

    what: str
    command: str
    effect: LackEffect
    subject: str = ""

    def __str__(self) -> str:
        """Return the message that tells the user what this machine lacks, and which command installs it."""
        return f"{LACKS} {self.what}; to install it: {self.command}"


def lacks(record: ServerRecord, offer: Offer) -> list[MachineLack]:
    """List everything that the server needs and the machine lacks, the gravest first."""
    rules = (_locales, _options_in_use, _build, _modules, _unrecorded_build, _release)
    return [lack for rule in rules for lack in rule(record, offer)]


def _locales(record: ServerRecord, offer: Offer) -> Iterator[MachineLack]:
    """Yield a lack for each locale that a database uses, and that is not installed on this machine."""
    for name, encoding in locales_in_use(record).items():
        if name in offer.missing_locales:
            users = [each for each in record.databases if name in locales_in_use(replace(record, databases=(each,)))]
            command = needs.for_locale(name, encoding, offer.installer)
            yield MachineLack(f"the locale {name}{_used_by(users)}", command, LackEffect.UNUSABLE)


def _options_in_use(record: ServerRecord, offer: Offer) -> Iterator[MachineLack]:
    """Yield a lack for ICU and for lz4, if a database uses it and this PostgreSQL was built without it."""
    programs = needs.for_complete_build(offer.major, offer.installer)
    with_icu = [each for each in record.databases if any(used.provider == "i" for used in each.collations)]
    if with_icu and "ICU" in offer.missing_options:
        yield MachineLack(f"a PostgreSQL with ICU{_used_by(with_icu)}", programs, LackEffect.UNUSABLE)
    with_lz4 = [each for each in record.databases if each.lz4]
    if with_lz4 and "lz4" in offer.missing_options:
        yield MachineLack(f"a PostgreSQL with lz4{_used_by(with_lz4)}", programs, LackEffect.PARTLY_WORKS)


def _build(record: ServerRecord, offer: Offer) -> Iterator[MachineLack]:
    """Yield one lack for the optional parts that the old server's PostgreSQL had, and this one was built without."""
    if missing := [name for name in record.build or () if name in offer.missing_options]:
        at_risk = together([BUILD_OPTIONS[name] for name in missing])
        what = f"a PostgreSQL built with {together(missing)}, as the primary's was: {at_risk} can fail"
        yield MachineLack(what, needs.for_complete_build(offer.major, offer.installer), LackEffect.MAY_FAIL, "build")


def _unrecorded_build(record: ServerRecord, offer: Offer) -> Iterator[MachineLack]:
    """Yield a lack of lz4, which is only named, if an earlier release has recorded signs of a distribution's build."""
    had_icu = bool(record.installation and record.installation.icu)
    has_signs = had_icu or record.value("default_toast_compression") == "lz4"
    if record.build is None and has_signs and "lz4" in offer.missing_options:
        what = f"a PostgreSQL built with lz4, as the primary's probably was: {BUILD_OPTIONS['lz4']} can fail"
        yield MachineLack(what, needs.for_complete_build(offer.major, offer.installer), LackEffect.WORKS)


def _modules(record: ServerRecord, offer: Offer) -> Iterator[MachineLack]:
    """Yield a lack for each extension and library that the server uses, and that is not installed on this machine.

    Only an extension that worked on the old server, and certainly does not here, keeps the database closed. The catalog
    can name an extension or a library that the old server lacked too. And with its own search path, the server may find
    an extension that this check does not.
    """

    def lack(kind: str, name: str, users: str, effect: LackEffect) -> MachineLack:
        """Describe a missing extension or library, with its ``users`` and the command that installs it."""
        command = needs.for_module(needs.module_name(name), offer.major, offer.installer)
        if name.startswith("/"):  # the user's own file, which no package has
            command = f"copy {name} to this machine"
        return MachineLack(f"the {kind} {name}{users}", command, effect)

    has_own_path = any(map(record.value, _SEARCH_PATHS))
    missing = set() if offer.extensions is None else extensions_in_use(record) - offer.extensions
    for name in sorted(missing):
        users = [each for each in record.databases if name in (each.extensions or ())]
        worked = record.installation is None or name in record.installation.extensions
        effect = LackEffect.PARTLY_WORKS if worked and not has_own_path else LackEffect.WORKS
        yield lack("extension", name, _used_by(users), effect)
    # A missing extension explains the missing libraries of its database.
    others = [each for each in record.databases if missing.isdisjoint(each.extensions or ())]
    for name in sorted(offer.missing_libraries):
        if users := [each for each in others if name in each.libraries]:
            yield lack("library", name, _used_by(users), LackEffect.WORKS)
        elif name in preloaded_libraries(record) and needs.module_name(name) not in missing:
            yield lack("library", name, ", which the old server preloaded", LackEffect.WORKS)


def _release(record: ServerRecord, offer: Offer) -> Iterator[MachineLack]:
    """Yield a lack, which is only named, if this machine has an older release of PostgreSQL than the old server."""
    old = record.installation.version if record.installation else ""
    if old and _numbers(offer.version) < _numbers(old):
        what = f"the corrections of the old server's PostgreSQL {old}, because it has the older release {offer.version}"
        yield MachineLack(what, needs.for_programs(offer.major, offer.installer), LackEffect.WORKS)


def _numbers(version: str) -> tuple[int, ...]:
    """Turn a version of PostgreSQL into numbers that can be compared: 17.4 gives (17, 4), and 18beta1 gives (18,)."""
    found = re.match(r"\d+(\.\d+)?", version)
    return tuple(map(int, found[0].split("."))) if found else ()


def _used_by(databases: list[DatabaseNeeds]) -> str:
    """Return the words that name the databases which need something, such as " (for database crm)"."""
    return f" (for {database_names([each.name for each in databases])})"


def database_names(names: list[str]) -> str:
    """Name databases in a message: "databases crm, shop" for a few, and "7 databases" for many."""
    if len(names) > _NAMED_DATABASES:
        return plural(len(names), "database")
    return f"database{'s' * (len(names) > 1)} {', '.join(names)}"


def has_other_processor(record: ServerRecord, here: str) -> bool:
    """Decide whether the old server is known to have had another kind of processor than this machine.

    ``here`` is this machine's, as `platform.machine` names it.
    """
    old, new = (_PROCESSORS.get(name.lower(), name.lower()) for name in (record.processor, here))
    return bool(old) and old != new


def other_processor(record: ServerRecord, here: str, *, rebuilds: bool) -> Iterator[str]:
    """Yield the warnings for a recovery on another kind of processor, and nothing on the same kind.

    ``rebuilds`` says that the recovery rebuilds the affected indexes itself. Otherwise the warnings have the REINDEX
    statements.
    """
    if not has_other_processor(record, here):
        return
    yield (
        f"the old server had the processor {record.processor}, and this machine has {here}. PostgreSQL does not "
        "guarantee that its files work on another one. Indexes of pg_trgm (before PostgreSQL 18) and pg_bigm, and hash "
        'indexes on the type "char", '
        + ("are rebuilt" if rebuilds else "may miss rows until they are rebuilt; also those newer than the snapshot")
    )
    for database in () if rebuilds else record.databases:
        if database.char_indexes:
            statements = " ".join(f"REINDEX INDEX {name};" for name in database.char_indexes)
            yield f"after the recovery, in database {database.name}: {statements}"
        elif database.extensions is None:
            yield f"the indexes of database {database.name} are unknown: REINDEX DATABASE {identifier(database.name)};"
