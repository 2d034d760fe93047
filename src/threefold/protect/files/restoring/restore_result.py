"""What a restore of files has done, and the sentences that report it. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from threefold.kernel.output.words import plural
from threefold.protect.files.sources.path_changes import STILL_OPEN
from threefold.storage.files.choice import Why
from threefold.storage.files.file_version import shown, time_of
from threefold.storage.files.set_objects import Unstored

MAX_LISTED: Final = 100
FULL_HINT: Final = "free disk space and run the same command again: it continues where it stopped"
_MAX_IN_NOTE: Final = 3
_MAX_ACCOUNTS: Final = 10
_MAX_PROBLEM_LINES: Final = 20
_EXTRA: Final = {
    Why.DELETED_SHORTLY_BEFORE: "deleted shortly before this moment, and included because rows may refer to them",
    Why.APPEARED_SHORTLY_AFTER: "written shortly after this moment, and included because rows may refer to them",
    Why.CHANGED_AFTER_LAST_COMMIT: "overwritten after the last save, so rows may describe the version before",
    Why.DELETED: "deleted, and restored with their last content",
}


def unstored_lines(paths: Iterable[Unstored]) -> list[str]:
    """Return one line for the user for each path that the agent had not stored."""
    return [
        f"{path}: {reason}" if reason == STILL_OPEN else f"not stored: {path} ({reason})" for path, reason, _ in paths
    ]


class Renumbering(NamedTuple):
    """A stored user or group whose name has another number ``here``.

    ``kept`` says that the restored files have the stored number.
    """

    kind: str
    name: str
    stored: int
    here: int
    kept: bool


@dataclass(slots=True)
class PathTally:
    """A count of paths for a report. ``first`` keeps up to `MAX_LISTED` of them, each with a reason."""

    count: int = 0
    first: list[tuple[bytes, str]] = field(default_factory=list)

    def add(self, path: bytes, reason: str = "") -> None:
        """Count a path, and keep it with its reason if it is among the first `MAX_LISTED`."""
        self.count += 1
        if len(self.first) < MAX_LISTED:
            self.first.append((path, reason))

    def names(self, skipped: int = 0) -> str:
        """Name the first three paths for a message, as in ``a, b, c and 4 more``, without the first ``skipped``."""
        more = f" and {self.count - _MAX_IN_NOTE:,} more" if self.count > _MAX_IN_NOTE else ""
        return ", ".join(shown(path) for path, _ in self.first[skipped:_MAX_IN_NOTE]) + more

    def facts(self) -> dict[str, Any]:
        """Return the count and the first paths with their reasons, for a command's JSON output."""
        return {"count": self.count, "first": [{"path": shown(path), "reason": why} for path, why in self.first]}


@dataclass(slots=True)
class Restored:
    """The result of a restore of files: its counts, and the paths that it could not restore as they were stored.

    ``files``, ``folders``, ``links`` and ``size`` count what was selected, including what has failed. ``unchanged``
    counts the files and links that were there already. ``conflicts`` lists the paths at which something else was kept.
    ``wrong_owners`` counts the entries whose owner the process could not set, and ``unknown_owners`` has the names that
    this machine lacks. ``no_room`` says how many of the ``failed`` did not fit. ``without_attributes`` lists the
    entries that lack ACLs or other extended attributes. The paths are relative to the set; a set's only file has the
    name of the target.
    """

    files: int = 0
    folders: int = 0
    links: int = 0
    size: int = 0
    fetched: int = 0
    written: int = 0  # files and links
    unchanged: int = 0
    removed: int = 0
    seconds: float = 0.0
    newest_us: int = 0  # the time of the last change among the files
    failed: PathTally = field(default_factory=PathTally)
    conflicts: PathTally = field(default_factory=PathTally)
    extra: dict[Why, PathTally] = field(default_factory=dict)
    wrong_owners: int = 0
    without_set_id: int = 0
    unknown_owners: list[str] = field(default_factory=list)
    renumbered: list[Renumbering] = field(default_factory=list)
    without_attributes: PathTally = field(default_factory=PathTally)
    no_room: int = 0
    kept_mounted: int = 0  # how many of the ``conflicts`` are mounted files
    unwritable: int = 0  # how many of the ``failed`` the target has refused for another reason

    @property
    def complete(self) -> bool:
        """Return whether every selected path was restored: none has failed, and at none was something else kept."""
        return not self.failed.count and not self.conflicts.count

    def notes(self, *, has_option: bool = False) -> list[str]:
        """Return sentences for the user about the extra files, and about owners and attributes that differ.

        ``has_option`` says that the command takes ``--owners``.
        """
        notes = [f"{plural(each.count, 'file')} {_EXTRA[why]}: {each.names()}" for why, each in self.extra.items()]
        if self.wrong_owners:
            notes.append(
                f"the owner, group, mode or time of {plural(self.wrong_owners, 'entry', 'entries')} was not restored, "
                "because this user may not set it: use chown, or restore as root"
            )
        elif self.unknown_owners:
            notes.append(f"this machine has no {', no '.join(self.unknown_owners)}: the stored numbers are used")
        if self.renumbered and not self.wrong_owners:
            notes.append(self._numbers_note(has_option=has_option))
        if (lacking := self.without_attributes).count:
            path, what = lacking.first[0]
            more = f"; also {lacking.names(skipped=1)}" if lacking.count > 1 else ""
            notes.append(
                f"ACLs or extended attributes of {plural(lacking.count, 'entry', 'entries')} were not restored: "
                f"{shown(path)} lacks {what}{more}"
            )
        if self.without_set_id:
            notes.append(
                f"the setuid or setgid bit of {plural(self.without_set_id, 'entry', 'entries')} was left out, because "
                "its user or group has no name or another number here, or this process may not set it: use chmod"
            )
        return notes

    def _numbers_note(self, *, has_option: bool) -> str:
        """Say which accounts have other numbers here, which rule the restore has used, and how to get the other one."""
        other = "name" if self.renumbered[0].kept else "number"
        way = f"--owners {other}" if has_option else f'owners = "{other}" in [[files]]'
        listed = self.renumbered[:_MAX_ACCOUNTS]
        accounts = ", ".join(f"{each.kind} {each.name} was {each.stored} and is {each.here} here" for each in listed)
        accounts += f", and {len(self.renumbered) - len(listed):,} more" if len(listed) < len(self.renumbered) else ""
        if self.renumbered[0].kept:
            return f"the owners keep their stored numbers, although {accounts}; {way} follows the names"
        return f"the owners have new numbers, because {accounts}; {way} keeps the numbers, as a container needs"

    @property
    def hint(self) -> str:
        """Return advice on what to do about the files that were not restored."""
        if self.no_room:
            return FULL_HINT
        if not self.failed.count:
            return "move the files that were kept away; empty a mounted one"
        if self.unwritable >= self.failed.count:
            return "remove the reasons that are listed above"
        return "`threefold verify --deep` shows the damage"

    def problems(self) -> list[str]:
        """Return one line with the reason for each of the first paths that were not restored."""
        listed = [*self.failed.first, *self.conflicts.first][:_MAX_PROBLEM_LINES]
        more = self.failed.count + self.conflicts.count - len(listed)
        return [f"{shown(path)}: {why}" for path, why in listed] + ([f"and {more:,} more"] if more else [])

    def facts(self) -> dict[str, Any]:
        """Return the result for a command's JSON output."""
        return {
            "files": self.files,
            "folders": self.folders,
            "links": self.links,
            "bytes": self.size,
            "bytes_fetched": self.fetched,
            "unchanged": self.unchanged,
            "last_change": time_of(self.newest_us) if self.newest_us else None,
            "seconds": self.seconds,
            "failed": self.failed.facts(),
            "conflicts": self.conflicts.facts(),
            "without_attributes": self.without_attributes.facts(),
            "renumbered": [each._asdict() for each in self.renumbered],
            "extra": {why.value: each.facts() for why, each in self.extra.items()},
        }
