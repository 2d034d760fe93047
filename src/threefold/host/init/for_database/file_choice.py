"""Chooses the [[files]] tables: from ``--files``, from the presets' usual places, and from answers.

Only a path that exists and can be read becomes a table. A usual place is proposed only if the rows do not contradict
it. Whatever an application needs and no table covers is reported as not protected. The proof is the drill's
lookup for a sample of the rows, and a folder without that proof has a warning.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from threefold.host.init.dialogue import Dialogue
from threefold.host.init.for_database import samples
from threefold.host.init.for_database.database_login import DatabaseLogin
from threefold.host.init.for_database.samples import MAX_FOLLOWED, Lookup, compare
from threefold.host.init.for_database.store_choice import overlap
from threefold.kernel.errors import BadInput, Refused, ThreefoldError
from threefold.kernel.output.words import plural
from threefold.protect.applications.acceptance import quoted
from threefold.protect.applications.database_pattern import EVERY_DATABASE, excluded_in_each, prefix_of
from threefold.protect.applications.known_applications import Application, PresetFiles
from threefold.protect.applications.settings_folders import holds_settings
from threefold.protect.applications.uncovered import filestore_in, folders_in_use, has_sign, path_within, places_of
from threefold.protect.files.rows.references import Reference
from threefold.settings.sections.files_section import FileSet
from threefold.storage.files.file_version import shown

EXAMPLE_QUERY: Final = "SELECT file_name AS path FROM documents"
_MAX_NAMED: Final = 3


@dataclass(slots=True)
class ApplicationPath:
    """A folder or file of an application, or another one that the user names."""

    name: str
    database: str
    application: Application | None = None
    preset: PresetFiles | None = None
    path: Path | None = None
    references: str = ""
    sample: list[Reference] | None = None  # some rows; None: unknown
    finding: str = ""  # how the rows and the folder compare
    doubtful: bool = False  # the finding needs the user's attention
    is_refuted: bool = False  # the folder has none of the sample's files
    follow: tuple[str, ...] = ()
    links_out: list[str] = field(default_factory=list)  # the other links that lead out of the folder
    elsewhere: dict[str, int] = field(default_factory=dict)  # the rows whose files are in no folder, by place
    every_database: bool = False  # ``path`` has a folder for each database of the application
    is_settings: bool = False  # a folder that no preset describes has settings, and no column names its files

    @property
    def exclude(self) -> tuple[str, ...]:
        """Return the preset's patterns of unprotected paths, relative to ``path``."""
        own = self.preset.exclude if self.preset else ()
        return tuple(excluded_in_each(own) if self.every_database else own)

    @property
    def title(self) -> str:
        return (
            f"{self.application.preset.name}'s {self.preset.holds}" if self.application and self.preset else self.name
        )

    @property
    def is_missing(self) -> bool:
        return self.path is None and self.preset is not None and (not self.preset.optional or bool(self.sample))

    @property
    def is_unprotected(self) -> bool:
        """Whether it is known that rows have files which the settings do not protect."""
        return self.is_missing or self.is_refuted or bool(self.elsewhere)

    @property
    def has_rows(self) -> bool:
        """Whether it is a folder to whose files rows can refer."""
        is_for_keys = self.is_settings or (self.preset and self.preset.keys)
        return self.path is not None and self.path.is_dir() and not is_for_keys

    @property
    def followed(self) -> list[str]:
        """Where each link of ``follow`` leads now."""
        targets = {each: os.path.realpath(self.path / each) for each in self.follow} if self.path else {}
        return [f"follows the link {link} to {shown(os.fsencode(target))}" for link, target in targets.items()]

    @property
    def example(self) -> list[str]:
        """The settings that the user can adapt, if a folder has no query."""
        lines = [f"database = {quoted(self.database)}", f"references = {quoted(EXAMPLE_QUERY)}"]
        return lines if self.has_rows and not self.references else []

    @property
    def gaps(self) -> list[str]:
        """A warning for each kind of files that are outside the folder."""
        found = []
        if self.elsewhere:
            places = ", ".join(
                f"{plural(rows, 'row')} at {shown(place.encode())}" for place, rows in self.elsewhere.items()
            )
            found.append(
                f"Not protected: {self.title} that are in a bucket or at another provider ({places}). Add a [[files]] "
                "table with the bucket as its path: docs/howto/protect-files.md"
            )
        if named := self.links_out[:_MAX_NAMED]:
            more = ", ..." * (len(self.links_out) > len(named))
            found.append(
                f"Not protected: the targets of {plural(len(self.links_out), 'link')} out of {self.name} "
                f"({', '.join(named)}{more}). If the application needs them, set follow = "
                f"[{', '.join(map(quoted, (*self.follow, *named)))}] in its table."
            )
        return found

    @property
    def table(self) -> FileSet:
        database = EVERY_DATABASE if self.every_database else self.database
        query = {"database": database, "references": self.references} if self.references else {}
        return FileSet.model_validate(
            {"name": self.name, "path": str(self.path), "follow": self.follow, "exclude": self.exclude, **query}
        )


@dataclass(slots=True)
class FileChoice:
    """Determines with the user which of the application's files to protect.

    ``own`` holds Threefold's folder and its stores. A set that contained one would store what it has just stored.
    """

    login: DatabaseLogin
    own: Sequence[Path]
    dialogue: Dialogue
    parts: list[ApplicationPath] = field(default_factory=list)

    def choose(self, applications: Sequence[Application], given: Sequence[str]) -> list[ApplicationPath]:
        """Choose the sets of files from the recognised applications, the ``given`` paths and the user's answers.

        Raises BadInput for a value of ``given`` that cannot be protected.
        """
        for number, application in enumerate(applications):
            is_further = any(each.preset == application.preset for each in applications[:number])
            shares_keys = is_further and any(each.per_database for each in application.files)
            for preset in (each for each in application.files if not (shares_keys and each.keys)):
                name = self._unique(f"{preset.name}-{application.database}" if number else preset.name)
                self.parts.append(
                    ApplicationPath(name, application.database, application, preset, references=preset.references)
                )
                self._sample(self.parts[-1])
                self._count_elsewhere(self.parts[-1], preset)
        for text in sorted(given, key=lambda each: not _split(each)[0]):  # those with a name first
            self._add(text)
        for part in list(self.parts):
            self._complete(part, may_guess=self.dialogue.interactive or not given)
        if not applications and not given:
            self._ask_for_others()
        for part in self.parts:
            if part.path is not None and part.path.is_dir():
                self._prove(part, Lookup(part.path, self.own))
        return self.parts

    @property
    def _paths(self) -> list[Path]:
        """Return the paths that are chosen so far."""
        return [each.path for each in self.parts if each.path]

    def _complete(self, part: ApplicationPath, *, may_guess: bool) -> None:
        """Find the path of a preset's part, or drop the part if a set for all databases has its folder.

        Without ``may_guess``, only a folder whose content proves that it is the application's is taken.
        """
        if part.application is None or part.preset is None:
            return
        if part.preset.sign and part.preset.keys:
            self._add_folders_in_use(part, part.application, part.preset)
        elif shared := self._shared_with(part):
            shared.elsewhere = dict(Counter(shared.elsewhere) + Counter(part.elsewhere))
            self.parts.remove(part)
        else:
            can_be_proved = part.preset.per_database and part.sample
            if part.path is None and (may_guess or can_be_proved):
                self._propose(part, part.application, part.preset)
            self._widen(part)

    def _shared_with(self, part: ApplicationPath) -> ApplicationPath | None:
        """Find another part whose path has the folder of this part's database."""
        shared = next((each for each in self.parts if each.every_database and each is not part), None)
        if not (shared and shared.path and part.preset and part.preset.per_database):
            return None
        own = shared.path / part.database
        return shared if own.is_dir() and part.path in {None, own} else None

    def _widen(self, part: ApplicationPath) -> None:
        """Let a part cover the folders of all databases, so that later ones are protected too.

        Only one part can do that. The databases of a second installation keep their own sets.
        """
        if not (part.path and part.preset and part.preset.per_database):
            return
        folder = filestore_in(part.path) or part.path
        if (folder / part.database).is_dir():
            part.path = folder / part.database
        elif folder.parts[-2:] != (part.preset.name, part.database):
            return
        if any(each.every_database for each in self.parts):
            return
        with suppress(BadInput):  # `threefold status` then says what the set lacks
            part.path = self._checked(str(part.path.parent))
            part.every_database = True
            if part.sample:
                part.sample = [each.below(prefix_of(EVERY_DATABASE, part.database)) for each in part.sample]

    def _add_folders_in_use(self, part: ApplicationPath, application: Application, preset: PresetFiles) -> None:
        """Give a part to each folder of this kind that the application uses, such as its folders of add-ons."""
        for folder in folders_in_use(application, preset, self._paths):
            if not any(path_within(folder, each) for each in self._paths):
                with suppress(BadInput):  # `threefold status` names the folder
                    path = self._checked(str(folder))
                    self._free(part).path = path

    def _free(self, part: ApplicationPath) -> ApplicationPath:
        """Return the part if it has no path yet, and otherwise a new one of the same kind."""
        if part.path is None:
            return part
        self.parts.append(replace(part, name=self._unique(part.name), path=None))
        return self.parts[-1]

    def _unique(self, text: str) -> str:
        base, taken = name_from(text, "files"), {each.name for each in self.parts}
        return next(name for number in range(1, 1000) if (name := f"{base}-{number}".removesuffix("-1")) not in taken)

    def _add(self, text: str) -> None:
        name, rest = _split(text)
        path = self._checked(rest)
        part = next((each for each in self.parts if each.name == name), None) if name else self._part_for(path)
        if part is None:
            self.parts.append(part := ApplicationPath(self._unique(name or path.name), self.login.database))
        elif part.path is not None:
            raise BadInput(f"--files has the name {name} twice", hint="give each path its own name")
        part.path = path

    def _part_for(self, path: Path) -> ApplicationPath | None:
        """Find the part whose usual place this is, or whose rows have their files here.

        Otherwise a single file or a folder of settings holds keys, and any other folder holds attachments.
        """
        if signed := [each for each in self.parts if each.preset and each.preset.keys and has_sign(path, each.preset)]:
            return self._free(signed[0])
        free = [(each, each.preset) for each in self.parts if each.path is None and each.preset]
        usual = [part for part, preset in free if str(path) in preset.paths]
        usual += [part for part, preset in free if preset.per_database and _is_for_database(path, part.database)]
        is_for_keys = not path.is_dir() or holds_settings(path)
        alike = [part for part, preset in free if preset.keys == is_for_keys and not (preset.keys and preset.sign)]
        matching = [part for part, _ in free if Lookup(path, self.own).count_present(part.sample or [])]
        unplaced = [part for part in alike if not self._has_known_folder(part)]
        return next(iter(usual + matching + unplaced), None)

    def _has_known_folder(self, part: ApplicationPath) -> bool:
        """Decide whether the paths that are chosen so far lead to the folder of this part's database."""
        if not (part.application and part.preset and part.preset.per_database):
            return False
        return any(map(os.path.isdir, places_of(part.application, part.preset, self._paths)))

    def _checked(self, text: str) -> Path:
        if "://" in text:
            raise BadInput("--files takes no bucket", hint="add its [[files]] table later: docs/howto/protect-files.md")
        path = Path(os.path.abspath(os.path.expanduser(text)))  # noqa: PTH100, PTH111 - a link stays a link
        if not text or not str(path).isprintable():
            raise BadInput(f"invalid path for --files: {text!r}", hint="name a link to it, with a printable name")
        try:
            (os.scandir(path) if path.is_dir() else open(path, "rb", opener=_without_waiting)).close()  # noqa: SIM115
        except OSError as error:
            spelling = "" if isinstance(error, PermissionError) else "check its spelling; "
            raise BadInput(
                f"cannot read {path}: {(error.strerror or 'unknown reason').lower()}",
                hint=f"{spelling}run `threefold init` on the host that has the files, as a user who may read them",
            ) from None
        if not (path.is_dir() or path.is_file()):
            raise BadInput(f"{path} is neither a folder nor a regular file")
        if other := next((each for each in self.own if overlap(path.resolve(), each)), None):
            raise BadInput(f"{path} overlaps {other}", hint="keep Threefold's folders apart from the application's")
        return path

    def _propose(self, part: ApplicationPath, application: Application, preset: PresetFiles) -> None:
        places = places_of(application, preset, self._paths)
        part.path = next(filter(None, (self._if_plausible(part, str(each)) for each in places)), None)
        if not self.dialogue.interactive or (part.path is None and not part.is_missing):
            return
        self.dialogue.say(f"{part.title}: {preset.where}")
        while answer := self.dialogue.ask(f"Path, or - for none [{part.path or '-'}]"):
            try:
                part.path = None if answer == "-" else self._checked(answer)
            except BadInput as error:
                self.dialogue.say(error.message)
            else:
                return

    def _if_plausible(self, part: ApplicationPath, text: str) -> Path | None:
        try:
            path = self._checked(text)
        except BadInput:
            return None
        return None if part.sample and not Lookup(path, self.own).count_present(part.sample) else path

    def _ask_for_others(self) -> None:
        self.dialogue.say("Does the application keep attachments or keys outside the database?")
        while answer := self.dialogue.ask("A folder or file to protect [done]"):
            try:
                self._add(answer)
            except BadInput as error:
                self.dialogue.say(error.message)

    def _sample(self, part: ApplicationPath) -> None:
        if not part.references or self.login.reader is None:
            return
        try:
            part.sample = asyncio.run(samples.references(self.login.reader, part.database, part.name, part.references))
        except Refused as error:
            part.references, part.doubtful = "", True
            part.finding = f"the preset's query does not fit this version, so drills cannot check it ({error.message})"
        except ThreefoldError:
            part.sample = None  # the login may not read the table; a drill may

    def _count_elsewhere(self, part: ApplicationPath, preset: PresetFiles) -> None:
        if preset.elsewhere and self.login.reader is not None:
            with suppress(ThreefoldError):  # then `references`, which reads the same table, has its finding
                part.elsewhere = asyncio.run(samples.rows_elsewhere(self.login.reader, part.database, preset.elsewhere))

    def _prove(self, part: ApplicationPath, lookup: Lookup) -> None:
        """Compare the rows with the folder, and choose the links to follow."""
        exclude = part.exclude
        if part.has_rows and not part.finding:
            found = "" if part.references else self._find_columns(part, lookup)
            self._sample_behind(part, lookup.survey(exclude).links_out[:MAX_FOLLOWED])
            compared = self._compare(part, lookup) if part.references else ""
            part.finding = "; ".join(filter(None, [found, compared if part.doubtful or not found else ""]))
        others = [each.path for each in self.parts if each.path is not None and each is not part]
        survey = lookup.survey(exclude, part.follow, others)
        part.links_out = sorted(map(shown, survey.links_out))
        if survey.complete and not survey.files and not survey.unreadable.count:
            part.doubtful = True
            part.finding = "; ".join(
                filter(None, [part.finding, "the folder is empty, so check its path and its volume"])
            )

    def _sample_behind(self, part: ApplicationPath, links: Sequence[bytes]) -> None:
        """Add rows whose files are behind these links, because the sample may have none of them."""
        if part.sample and links and (dsn := self.login.reader):
            with suppress(ThreefoldError):  # then these links have a warning
                prefix = prefix_of(part.table.database, part.database)
                own = [each.removeprefix(prefix) for each in links]
                more = asyncio.run(samples.references(dsn, part.database, part.name, part.references, own))
                part.sample = list(dict.fromkeys([*part.sample, *(each.below(prefix) for each in more)]))

    def _compare(self, part: ApplicationPath, lookup: Lookup) -> str:
        if not part.sample:
            part.doubtful = True
            why = (
                "no row refers to a file in it"
                if part.sample == []
                else "the query was not tried with this login, or took too long"
            )
            return f"{why}, so nothing proves that {part.path} is the right folder"
        folder = lookup.folder_for(part.sample)
        found = compare(folder, part.sample)
        present = found.references - found.faults.total()
        part.follow, part.doubtful, part.is_refuted = (
            folder.follow,
            bool(found.faults),
            not lookup.count_present(part.sample),
        )
        text = f"has {present} of the {plural(found.references, 'file')} in a sample of the rows"
        faults = ", ".join(f"{number:,} {fault}" for fault, number in found.faults.most_common())
        return f"{text} ({faults}); a drill fails on each of the others" if faults else text

    def _find_columns(self, part: ApplicationPath, lookup: Lookup) -> str:
        try:
            dsn = self.login.reader
            columns = asyncio.run(samples.file_columns(dsn, part.database, lookup)) if dsn else []
        except ThreefoldError:
            columns = []
        if not columns and holds_settings(lookup.root):
            part.is_settings = True
            return ""
        part.references, part.doubtful = samples.query_of(columns), not columns
        self._sample(part)
        if not part.references:
            return "found no column that names its files, so drills cannot check them"
        return f"its files are named in {', '.join(map(str, columns))}"


def _is_for_database(path: Path, database: str) -> bool:
    """Decide whether a path is a folder with the database's name, or has one."""
    return (path if path.name == database else (filestore_in(path) or path) / database).is_dir()


def _split(text: str) -> tuple[str, str]:
    """NAME=PATH, or PATH."""
    found = re.fullmatch(r"([a-z0-9][a-z0-9-]{0,50})=(.*)", text, re.DOTALL)
    return (found[1], found[2]) if found else ("", text)


def _without_waiting(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NONBLOCK)  # opening a FIFO would wait for a writer


def name_from(text: str, default: str) -> str:
    """A valid name of a system or a set."""
    return re.sub(r"[^a-z0-9]+", "-", text.lower())[:52].strip("-") or default
