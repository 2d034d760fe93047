"""Says which files `threefold recover` has restored, when the application can start, and which steps follow."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from rich.markup import escape

from threefold.cli.recover.damage_view import set_damage_lines
from threefold.cli.shared.terminal_format import moment
from threefold.host.init.after_attack_steps import is_attacked
from threefold.host.recovering.files_step import FilesOutcome
from threefold.host.up.up_lock import is_free
from threefold.kernel.installation import in_image
from threefold.kernel.output.words import plural, shown_path, size
from threefold.postgres.server.pid_file import postmaster_of
from threefold.protect.files.restoring.restore_result import unstored_lines
from threefold.protect.files.rows.lacking_files import LackCause
from threefold.protect.primary.commit_rules import wanted_standby_names
from threefold.recover.files.files_request import RecoveredSet
from threefold.recover.files.recovered_rows import CheckedRows
from threefold.recover.sheet.machine_steps import IN_COMPOSE_HOWTO, compose_up
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.sections.sections import Settings
from threefold.storage.files.file_version import time_of

_MAX_NAMED: Final = 5
_CAUSES: Final = {
    LackCause.NEVER_RETURNED: "the upload had never returned or wrote no file here, so this is no loss",
    LackCause.UNPROTECTED: "lost, because the save did not wait for the stores at that time",
    LackCause.MISSING_BEFORE: "missing before the disaster too",
    LackCause.NOT_IN_SET: "not protected, because the path is excluded or outside the set",
    LackCause.UNKNOWN: "the stores do not show why, so this may be a loss",
}
_UNLESS_GUARD: Final = ", unless the old server worked on without the stores, which max_wait allows"


def files_facts(files: FilesOutcome) -> list[dict[str, Any]]:
    """Return the JSON fields of each set."""
    return [
        {
            "name": each.name,
            "into": each.into,
            "original": each.original or None,
            "complete": each.complete,
            "follows": each.follows,
            "error": each.error.message if each.error else None,
            "incomplete": each.incomplete or None,
            "no_longer_protected": each.retired or None,
            **(each.restored.facts() if each.restored else {}),
            "not_stored": [{"path": path, "reason": reason} for path, reason, _ in each.unstored],
            **each.doubts.facts(),
            "damage": each.good.facts() if each.good else None,
            "rows": each.rows.facts() if each.rows else None,
            "notes": [*each.doubts.notes, *each.notes],
        }
        for each in files.sets
    ]


def files_lines(files: FilesOutcome) -> list[str]:
    """Return the text of the result, with some lines for each set."""
    sets = _without_repeated_notes(files.sets)
    return [line for each in sets for line in (*_set_lines(each), *_row_lines(each.rows), *_retired_lines(files, each))]


def _row_lines(rows: CheckedRows | None) -> list[str]:
    """Say whether each row has its file, and name the first lacking files of each cause."""
    if rows is None:
        return []
    lines = []
    for cause, count in rows.counts.items():
        named = [path for path, own in rows.lacking.items() if own is cause][:_MAX_NAMED]
        names = ", ".join(named) + (" and others; --json lists them" if count > len(named) else "")
        is_loss = cause is not LackCause.NEVER_RETURNED
        why = _CAUSES[cause] + (_UNLESS_GUARD if rows.has_limit and not is_loss else "")
        text = escape(f"rows lack {plural(count, 'file')}{f' ({names})' if named else ''}: {why}")
        lines.append(f"  [yellow]{text}[/]" if is_loss else f"  {text}")
    if rows.error:
        lines.append(f"  a drill compares the rows with these files; now that failed: {escape(rows.error)}")
    elif not rows.is_complete:
        lines.append(f"  {plural(rows.rows, 'row')} compared with their files in the time; a drill compares all")
    elif rows.rows and not lines:
        lines.append(f"  each row has its file ({rows.rows:,} compared)")
    return lines


def _retired_lines(files: FilesOutcome, found: RecoveredSet) -> list[str]:
    """Say that a set is no longer protected, and which later sets have its path."""
    if not found.retired:
        return []
    later = (each.name for each in files.sets if each.added_later and each.original == found.original)
    return [
        f"  [yellow]{escape(found.retired)}[/]",
        *(f"  it had the path of {name} before that set was added" for name in later),
    ]


def _placed(files: FilesOutcome) -> list[RecoveredSet]:
    return [each for each in files.sets if each.into and not each.error and not each.retired]


def placing_steps(files: FilesOutcome, settings: Settings) -> list[str]:
    """What brings the restored sets to where the application and the settings expect them."""
    placed = _placed(files)
    steps = [
        f"Put the files of {each.name} into {escape(shown_path(each.original))}, or point the application and "
        "\\[\\[files]] path at their new place."
        for each in placed
        if str(each.into) != each.original
    ]
    steps += [escape(f"{each.message}: {each.hint}") for each in files.held]
    configured = {each.name for each in settings.files}
    if unknown := [each.name for each in placed if each.name not in configured]:
        steps.append(f"Add a \\[\\[files]] table to the settings for: {', '.join(unknown)}.")
    return steps


def needs_new_keys(settings: Settings, files: FilesOutcome) -> bool:
    """Decide whether an attacker has been on the old server, and so may have the keys of these settings."""
    return is_attacked(settings) or any(each.good and each.good.damaged.count for each in files.sets)


def files_steps(
    files: FilesOutcome, settings: Settings, superuser: str = "postgres", *, managed: bool = False
) -> list[str]:
    """What protects the files of a server that replaces the old one. ``managed``: by a cluster manager."""
    steps = placing_steps(files, settings)
    if not _placed(files) or needs_new_keys(settings, files):
        return steps
    if deployment_of(settings).up_protects_existing_database and not managed:
        return [*steps, up_step(settings, "the database and its files", superuser)]
    steps.append("Start `threefold files run` on the host that has the files.")
    if settings.files_standbys and not managed:
        names = wanted_standby_names(settings.files_standbys)
        steps.append(f"When both run, let saves wait: set synchronous_standby_names = '{names}'.")
    return steps


def up_step(settings: Settings, what: str, superuser: str) -> str:
    """Return the instruction to start or restart `threefold up`, so that ``what`` is protected again.

    `up` makes commits wait only at its start. A running one may be waiting for this server, or be past that.
    """
    folder = settings.folder
    name = escape(shlex.quote(str(folder)))
    command = f"threefold up {name} --admin {escape(shlex.quote(superuser))}"
    if is_free(folder) and in_image():
        start = f"start the container that runs `{command}`"
        return f"To protect {what} again, {start}. {IN_COMPOSE_HOWTO}:  {compose_up(settings)}"
    if is_free(folder):
        return f"To protect {what} again:  {command}"
    return (
        "`threefold up` is running. Unless it was started after the old server stopped, "
        f"restart it to protect {what} again:  threefold down {name}; {command}"
    )


def _without_repeated_notes(sets: Iterable[RecoveredSet]) -> Iterator[RecoveredSet]:
    """Let a set refer to an earlier one that has the same single note, such as that on the owners' numbers."""
    said: dict[str, str] = {}
    for each in sets:
        has_one = each.restored is not None and not (each.error or each.follows) and len(each.notes) == 1
        first = said.setdefault(each.notes[0], each.name) if has_one else each.name
        yield each if first == each.name else replace(each, notes=[f"the last note on {first} applies here too"])


def _set_lines(found: RecoveredSet) -> list[str]:
    """Say where a set is and what it lacks, or why it is not recovered."""
    if found.error:
        return [f"[red]The files of {found.name} are not recovered:[/] {escape(found.error.message)}."]
    if found.added_later:
        return [
            f"[yellow]{found.incomplete}, so it has no files for this moment.[/]",
            f"  for its newest files:  threefold files restore {found.name} --into DIR",
        ]
    done = found.restored
    where = f"[bold]{escape(shown_path(str(found.into)))}[/]"
    if found.follows:
        return [f"{where} is ready for the files of {found.name}."]
    doubts = [*set_damage_lines(found), *(f"  [yellow]{escape(line)}[/]" for line in found.doubts.notes)]
    if done is None:
        notes = [f"  {escape(line)}" for line in found.notes]
        return [f"{where} contains the files of {found.name}, from the earlier run.", *doubts, *notes]
    missing = "" if found.written else f", [red]except {done.failed.count + done.conflicts.count:,}[/]"
    lines = [f"{where} contains {found.name}: {plural(done.files, 'file')}, {size(done.size)}{missing}."]
    if done.newest_us:
        lines.append(f"  the newest file is from {moment(time_of(done.newest_us))}")
    lines += doubts
    lines += [f"  {escape(line)}" for line in (*done.problems(), *unstored_lines(found.unstored), *found.notes)]
    return lines


def why_application_waits(facts: Mapping[str, Any], sets: Sequence[RecoveredSet]) -> str:
    """Say why the application cannot start in the middle of ``--files-later``; "" if it can."""
    return _why_database_is_closed(facts) or _why_files_are_missing(sets)


def _why_database_is_closed(facts: Mapping[str, Any]) -> str:
    """Say why the application cannot use the database, by the JSON fields of the result; "" if it can."""
    if facts.get("admits_no_client"):
        return "the database admits no client"
    is_stopped = facts.get("files_only") and not postmaster_of(Path(facts["into"]))
    return f"PostgreSQL is not running in {facts['into']}" if is_stopped else ""


def _why_files_are_missing(sets: Sequence[RecoveredSet]) -> str:
    """Why the application cannot start although these sets had their turn; "" if it can."""
    for each in sets:
        if each.error or not (each.written or each.follows):
            return f"the files of {each.name} are not all restored"
        if each.into and str(each.into) != each.original:
            return f"the files of {each.name} are not in {shown_path(each.original)}"
    return ""


def start_sentences(settings: Settings, sets: Sequence[RecoveredSet]) -> list[str]:
    """Say that the application can start, and what it lacks until the command has ended."""
    sentences = ["The application can start."]
    if names := [each.name for each in sets if each.follows]:
        sentences.append(
            f"The files of {', '.join(names)} follow, newest first. Keep this command running; "
            "`threefold status` shows what is left. Postpone erasures until it has ended: a file that is deleted "
            "before it is back still arrives."
        )
    if buckets := [each.name for each in settings.files if each.is_bucket]:
        sentences.append(f"The files of {', '.join(buckets)} go to a folder: this command writes to no bucket.")
    return sentences
