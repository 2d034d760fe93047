"""Finds the files that no set in the settings protects. Pure.

These are a set that only the stores know, an application's keys, and its files in a bucket or at another provider. The
gaps belong to the system, so no files agent can report them. Each has a key for ``accept`` (acceptance.py).
uncovered.py adds the databases and the folders that no set covers.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding, Severity, Trait
from threefold.kernel.output.remedy import ManualPage, Remedy
from threefold.kernel.output.words import plural
from threefold.protect.applications.acceptance import accept_hint, accepts, is_accepted, quoted
from threefold.protect.applications.database_pattern import includes
from threefold.protect.applications.known_applications import Application, PresetFiles

LEFT_OUT: Final = "left-out"  # the kind of their findings
SET: Final = "set"
KEYS: Final = "keys"
ELSEWHERE: Final = "elsewhere"
DATABASE: Final = "database"
FOLDER: Final = "folder"
NOT_RECOGNISED: Final = "not checked whether an application has unprotected files"
_MAX_NAMES: Final = 3
ADD_SET: Final = Remedy("add [[files]] (", ManualPage("docs/howto/protect-files.md"), ")")


@dataclass(frozen=True, slots=True)
class LeftOut:
    """A gap in the protection: files that no set in the settings protects.

    ``subject`` is the name of the set or the database, or a folder. An accepted gap is no reason in the state.
    """

    kind: str
    subject: str
    text: str
    remedy: str
    accepted: bool = False

    @property
    def key(self) -> str:
        """Return the value with which the setting ``accept`` names this gap, such as ``keys:gitea``."""
        return f"{self.kind}:{self.subject}"

    @property
    def hint(self) -> str:
        """Return the advice for this gap: how to close it, or else how to accept it."""
        return Remedy(self.remedy, "; or ", accept_hint(self.key))

    @property
    def reason(self) -> Finding:
        """Return this gap as a reason why the protection is degraded."""
        return Finding(
            f"{LEFT_OUT}/{self.kind}/{self.subject}",
            Severity.WARNING,
            self.text,
            self.hint,
            subject="files",
            traits=(Trait.NAMES_ACCEPT,),
        )


@dataclass(frozen=True, slots=True)
class RowsElsewhere:
    """The number of an application's rows with files at each other provider, or the error that kept it unknown."""

    application: Application
    places: Mapping[str, int]
    error: ThreefoldError | None = None


@dataclass(frozen=True, slots=True)
class Coverage:
    """What the settings protect and accept, from which the methods find the files that are left out.

    ``sets`` has the names in [[files]], and ``accept`` is the setting of that name. ``databases`` has the `database` of
    each set that names one. ``buckets`` and ``referenced`` name the sets that are a bucket or have `references`: they
    hold attachments, and no keys. ``paths`` has the places of each set on a disk, and ``excluded`` its `exclude`.
    """

    sets: Collection[str] = ()
    accept: Collection[str] = ()
    databases: Mapping[str, str] = field(default_factory=dict)
    buckets: Collection[str] = ()
    referenced: Collection[str] = ()
    paths: Mapping[str, Sequence[Path]] = field(default_factory=dict)
    excluded: Mapping[str, Sequence[str]] = field(default_factory=dict)

    def forgotten_sets(self, stored: Iterable[str]) -> tuple[LeftOut, ...]:
        """Return a gap for each set of files that the stores have, but that the settings do not name."""
        return tuple(
            self.gap(
                SET,
                name,
                f"the stores have the set of files {name}, but the settings do not, so nothing new is stored in it",
                Remedy("unless it was renamed or is no longer needed, ", ADD_SET, f" with the name {name} again"),
            )
            for name in sorted(stored)
            if name not in self.sets
        )

    def to_count(self, found: Iterable[Application]) -> list[Application]:
        """Choose the applications whose rows have to be counted for files in a bucket or at another provider.

        An application is left out if a set that is a bucket names its database.
        """
        covered = {self.databases.get(name) for name in self.buckets}
        return [
            each for each in found if each.has_providers and not any(includes(one, each.database) for one in covered)
        ]

    def files_elsewhere(self, counted: Iterable[RowsElsewhere]) -> Iterator[LeftOut]:
        """Yield a gap for each application whose counted rows have files in a bucket or at another provider."""
        for each in counted:
            if rows := sum(each.places.values()):
                name, database = each.application.preset.name, each.application.database
                text = (
                    f"{name} in database {database} has {plural(rows, 'file')} in a bucket or at another provider "
                    f"({_first(sorted(each.places))}), which no set protects"
                )
                remedy = Remedy(ADD_SET, f" with the bucket as its `path` and with database = {quoted(database)}")
                yield self.gap(ELSEWHERE, database, text, remedy)

    def not_counted(self, counted: Iterable[RowsElsewhere]) -> Iterator[tuple[str, ThreefoldError]]:
        """Yield a text and the error for each application whose files at other providers could not be counted.

        An accepted gap needs no check, and is left out.
        """
        for each in counted:
            name, database = each.application.preset.name, each.application.database
            if each.error and not is_accepted(f"{ELSEWHERE}:{database}", self.accept):
                what = f"whether {name} in database {database} has files in a bucket or at another provider"
                yield f"not checked {what}: {each.error.message}", each.error

    def not_recognised(self, unseen: Iterable[str], silent: Sequence[str] = ()) -> Iterator[str]:
        """Say which databases could not be read, so that their applications and gaps are unknown.

        Those in ``silent`` gave no answer in time, so no further right would help.
        """
        wanted = [each for each in unseen if not is_accepted(f"{ELSEWHERE}:{each}", self.accept)]
        if late := [each for each in wanted if each in silent]:
            yield (
                f"{NOT_RECOGNISED}: cannot read {plural(len(late), 'database')} ({_first(late)}) in time; "
                "see `threefold check`"
            )
        if names := [each for each in wanted if each not in silent]:
            yield (
                f"{NOT_RECOGNISED}: cannot read {plural(len(names), 'database')} ({_first(names)}); "
                f"admit Threefold's role there (pg_hba.conf and GRANT CONNECT), "
                f"or {accept_hint(f'{ELSEWHERE}:{names[0]}')}"
            )

    def missing_keys(self, found: Sequence[Application]) -> tuple[LeftOut, ...]:
        """Return a gap for each application whose other files have a set, but whose key files have none.

        A folder without `references` may have any keys if `threefold init` does not give its name. Like `init`, this
        gives a short name such as `keys` to one application, preferably to the one whose other set has a short name.
        """
        known = {name for application in found for each in application.files for name in set_names(application, each)}
        folders = [name for name in self.sets if name not in self.buckets and name not in self.referenced]
        unnamed = {self.databases.get(name) for name in folders if name not in known}
        if None in unnamed:
            return ()
        protected = [each for each in self._protected(found) if each.database not in unnamed]
        return tuple(gap for application in protected for gap in self._keys_of(application, folders))

    def _protected(self, found: Sequence[Application]) -> list[Application]:
        """Choose the applications that have a set for other files than keys.

        Those whose set has a short name, without the database's name, come first.
        """
        short, others, free = [], [], list(self.sets)
        for application in found:
            files = [each for each in application.files if not each.keys]
            keys = {name for each in application.files if each.keys for name in set_names(application, each)}
            own = {self._take(application, each, free) for each in files} - {None}
            own |= {name for name, database in self.databases.items() if database == application.database} - keys
            if any(each.name in own for each in files):
                short.append(application)
            elif own:
                others.append(application)
        return short + others

    def _take(self, application: Application, files: PresetFiles, free: list[str]) -> str | None:
        """Find the set that protects these ``files`` of an application among the ``free`` names, or return None.

        The returned name is removed from ``free``, so that a set covers only one application.
        """
        for name in set_names(application, files):
            if name in free and self.databases.get(name, application.database) == application.database:
                free.remove(name)
                return name
        return None

    def _keys_of(self, application: Application, free: list[str]) -> Iterator[LeftOut]:
        """Yield a gap if none of the ``free`` sets holds key files that the application needs."""
        absent = [each for each in application.files if each.keys and not self._take(application, each, free)]
        if lacking := [each for each in absent if not each.optional]:
            holds = " and ".join(dict.fromkeys(each.holds for each in lacking))
            text = (
                f"{application.preset.name} in database {application.database} keeps {holds} in files outside the "
                "database, which are not protected"
            )
            places = "; ".join(f"{each.holds}: {each.where}" for each in lacking)
            yield self.gap(KEYS, application.database, text, Remedy(ADD_SET, f" for {places}"))

    def gap(self, kind: str, subject: str, text: str, remedy: str) -> LeftOut:
        """Build a gap, marked as accepted if the setting ``accept`` matches it."""
        gap = LeftOut(kind, subject, text, remedy)
        return replace(gap, accepted=is_accepted(gap.key, self.accept) or accepts(self.accept, gap.reason))


def set_names(application: Application, files: PresetFiles) -> tuple[str, ...]:
    """List the names that `threefold init` can give to the set for these files of an application.

    The last one is the short name, without the database's name.
    """
    long = f"{files.name}-{application.database}"
    return long, re.sub(r"[^a-z0-9]+", "-", long.lower())[:52].strip("-"), files.name


def _first(names: Sequence[str]) -> str:
    """Join the first few names for a message, followed by "..." if there are more."""
    return ", ".join(names[:_MAX_NAMES]) + ", ..." * (len(names) > _MAX_NAMES)
