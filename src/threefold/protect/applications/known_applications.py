"""The known applications: which of their files are outside the database, and where their customers and orders are.

Each application is one file in presets/, with the fields of `Preset`, `PresetFiles` and `PresetQuery`. In a preset's
texts, ``{database}`` is the database's name, ``{instance}`` is that name after its first underscore, and ``{schema}``
is the schema of its tables.
"""

from __future__ import annotations

import tomllib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Literal

from threefold.kernel.output.sql_text import identifier


@dataclass(frozen=True, slots=True)
class PresetFiles:
    """A folder or file that an application keeps outside the database."""

    name: str  # of its [[files]] table
    holds: str  # for messages, such as "attachments"
    where: str  # how an administrator finds it
    keys: bool = False  # keys, configuration or code, to which no row refers
    optional: bool = False  # a default installation is complete without it
    paths: Collection[str] = ()  # the usual places; none of them has to exist
    per_database: bool = False  # each database has a folder of its own name, in a folder that is called like `name`
    sign: str = ""  # for an optional folder: a pattern of paths in it, which show that it is in use
    exclude: Collection[str] = ()
    references: str = ""
    elsewhere: str = ""  # a query for `place` and `rows`: the rows whose files are in a bucket or at another provider
    after_row: bool = False  # the application writes the file after the row's commit


@dataclass(frozen=True, slots=True)
class PresetQuery:
    """A read-only query that feeds the emergency desk.

    An application has several if its tables depend on its modules. The first whose tables all exist in one schema
    applies, and ``{schema}`` stands for that schema. It can differ from the schema that identifies the application.

    ``optional_columns`` maps a column as the query spells it, such as ``p.mobile``, to its table. NULL takes its place
    if the application's version lacks it, or if the role got its rights from a release that did not read it.
    """

    tables: Collection[str]
    query: str
    optional_columns: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Preset:
    """What is known about an application."""

    name: str
    evidence: Literal["run", "read"]  # whether the tests run the application, or only its source was read
    source: str  # what was run or read
    tables: Collection[str]  # all of them in one schema identify the application
    files: tuple[PresetFiles, ...]
    # Columns: id, name, email, phone; optionally other_phones, company, language, city, country, blocked, erased.
    customers: tuple[PresetQuery, ...] = ()
    # Columns: id, customer_id, amount (without tax), currency, date.
    orders: tuple[PresetQuery, ...] = ()


@dataclass(frozen=True, slots=True)
class Application:
    """An application in one database."""

    preset: Preset
    database: str
    schema: str = "public"

    @property
    def files(self) -> tuple[PresetFiles, ...]:
        """Return the files that this application keeps outside the database, with its database and schema filled in."""
        names = {"database": self.database, "instance": self.database.partition("_")[2] or "default"}
        return tuple(
            replace(
                each,
                where=each.where.format(**names),
                paths=[path.format(**names) for path in each.paths],
                references=each.references.replace("{schema}", identifier(self.schema)),
                elsewhere=each.elsewhere.replace("{schema}", identifier(self.schema)),
            )
            for each in self.preset.files
        )

    @property
    def has_providers(self) -> bool:
        """Return whether the application's rows can say that files are in a bucket or at another provider."""
        return any(each.elsewhere for each in self.preset.files)

    @property
    def needs_files(self) -> bool:
        """Return whether a default installation of the application loses data if only its database is recovered."""
        return any(not each.optional for each in self.preset.files)


def may_lack_files(sets: Iterable[str]) -> bool:
    """Decide whether the settings protect no files of an application, except perhaps its keys.

    ``sets`` are the names in [[files]], which `threefold init` takes from the presets.
    """
    keys = {each.name for preset in presets().values() for each in preset.files if each.keys}
    return all(any(f"{name}-".startswith(f"{key}-") for key in keys) for name in sets)


def lacking_files(found: Iterable[Application], sets: Collection[str]) -> tuple[Application, ...]:
    """Return the applications that need files outside the database, if the settings protect no files or only keys.

    Only ``sets``, the names in [[files]], are examined. If one is not named like a preset's set of keys, the result is
    empty. Otherwise, if there is any set, each application is returned without its key files, and is left out if it
    needs no others.
    """
    if not may_lack_files(sets):
        return ()
    rest = (
        replace(each, preset=replace(each.preset, files=tuple(f for f in each.preset.files if not (sets and f.keys))))
        for each in found
    )
    return tuple(each for each in rest if each.needs_files)


@cache
def presets() -> Mapping[str, Preset]:
    """Load the descriptions of all known applications from presets/, by the name of their file."""
    found = {}
    for file in sorted(Path(__file__).with_name("presets").glob("*.toml")):
        fields = tomllib.loads(file.read_text())
        files = tuple(PresetFiles(**each) for each in fields.pop("files"))
        customers = tuple(PresetQuery(**each) for each in fields.pop("customers", ()))
        orders = tuple(PresetQuery(**each) for each in fields.pop("orders", ()))
        found[file.stem] = Preset(**fields, files=files, customers=customers, orders=orders)
    return found
