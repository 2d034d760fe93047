"""Finds the files that no set in the settings protects: a set that only the stores know, and an application's keys.

Pure. These gaps belong to the system, so no files agent can report them. Each has a key for ``accept`` (acceptance.py).
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from threefold.engine.health.acceptance import accept_hint, is_accepted
from threefold.engine.health.applications import Application, PresetFiles, presets
from threefold.engine.health.protection import Protection, Reason

SET: Final = "set"
KEYS: Final = "keys"
_ADD: Final = "add [[files]] (docs/howto/protect-files.md)"


@dataclass(frozen=True, slots=True)
class LeftOut:
    """One gap. ``subject``: the name of the set, or of the database. An accepted gap is no reason in the state."""

    kind: str
    subject: str
    text: str
    remedy: str
    accepted: bool = False

    @property
    def key(self) -> str:
        return f"{self.kind}:{self.subject}"

    @property
    def hint(self) -> str:
        return f"{self.remedy}; or {accept_hint(self.key)}"

    @property
    def reason(self) -> Reason:
        return Reason(Protection.DEGRADED, self.text, self.hint)


@dataclass(frozen=True, slots=True)
class Coverage:
    """What the settings say. ``sets``: the names in [[files]]. ``accept``: the setting."""

    sets: Collection[str] = ()
    accept: Collection[str] = ()

    def forgotten_sets(self, stored: Iterable[str]) -> tuple[LeftOut, ...]:
        """Describe each of the sets in the stores that the settings do not name."""
        return tuple(
            self._gap(
                SET,
                name,
                f"the stores have the set of files {name}, but the settings do not, so its new files are not protected",
                f"{_ADD} with the name {name} again; `threefold files list` shows what is stored",
            )
            for name in sorted(stored)
            if name not in self.sets
        )

    @property
    def may_lack_keys(self) -> bool:
        """Whether `missing_keys` can find something, so that it is worth looking for applications."""
        names = {each.name for preset in presets().values() for each in preset.files}
        return bool(self.sets) and all(any(f"{own}-".startswith(f"{name}-") for name in names) for own in self.sets)

    def missing_keys(self, found: Collection[Application]) -> tuple[LeftOut, ...]:
        """Describe the keys that no set has. A set with a name that `threefold init` does not give may have any."""
        known = {name for application in found for each in application.files for name in _names(application, each)}
        if not self.sets or not known.issuperset(self.sets):
            return ()
        return tuple(gap for application in found for gap in self._keys_of(application))

    def _keys_of(self, application: Application) -> Iterator[LeftOut]:
        needed = (each for each in application.files if each.keys and not each.optional)
        if lacking := [each for each in needed if _names(application, each).isdisjoint(self.sets)]:
            holds = " and ".join(dict.fromkeys(each.holds for each in lacking))
            text = (
                f"{application.preset.name} in database {application.database} keeps {holds} in files outside the "
                "database, which are not protected"
            )
            places = "; ".join(f"{each.holds}: {each.where}" for each in lacking)
            yield self._gap(KEYS, application.database, text, f"{_ADD} for {places}")

    def _gap(self, kind: str, subject: str, text: str, remedy: str) -> LeftOut:
        return LeftOut(kind, subject, text, remedy, is_accepted(f"{kind}:{subject}", self.accept))


def _names(application: Application, files: PresetFiles) -> set[str]:
    """The names that `threefold init` can give to the set of these files."""
    long = f"{files.name}-{application.database}"
    return {files.name, long, re.sub(r"[^a-z0-9]+", "-", long.lower())[:52].strip("-")}
