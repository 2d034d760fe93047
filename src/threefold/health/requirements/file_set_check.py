"""The checks of `threefold check` for one set of files: its path, and its reference query.

The files may be on another host, and the agent may run as another user. So each finding says where and as whom it
looked, and only one fails the check: a set that contains a server's own folder. `threefold up` refuses to start after a
failed check, which a missing volume or an outdated query must not cause.
"""

from __future__ import annotations

import asyncio
import os
import pwd
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

import psycopg

from threefold.health.requirements.files_survey import Examples, FolderSurvey, survey
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.network.deadline import deadline
from threefold.kernel.output.finding import Finding, Severity, Trait
from threefold.kernel.output.remedy import Command, Remedy
from threefold.kernel.output.words import plural, size
from threefold.kernel.process.daemon_thread import in_own_thread
from threefold.postgres import server_errors
from threefold.postgres.conninfo import checked_conninfo
from threefold.postgres.hosts import primary_dsn
from threefold.protect.applications.acceptance import accept_hint, is_accepted, quoted
from threefold.protect.applications.database_pattern import is_pattern
from threefold.protect.files.rows.lacking_files import Lacking
from threefold.protect.files.rows.references import (
    Connection,
    ReferencedFolder,
    ReferenceFault,
    check_references,
    normalised,
    read_only,
)
from threefold.protect.files.rows.row_findings import RowSource
from threefold.protect.files.rows.row_queries import databases_of
from threefold.protect.files.sources.file_source import excluding
from threefold.protect.files.sources.mounts import is_volume, remote_file_system
from threefold.protect.files.watching.watch_limit import watch_limit
from threefold.protect.reports.files_beacon import FilesProblemKind, SetStatus
from threefold.storage.files.file_version import shown

_MAX_TO_FOLLOW: Final = 20
_SURVEY_S: Final = 5.0
_TIMEOUT_S: Final = 15.0
_MAX_REFERENCES: Final = 1000


@dataclass(frozen=True, slots=True)
class LocalSet:
    """A set of files from the settings, with what is needed to check it on this machine.

    ``servers`` has the folders of known servers, each with what it is. ``withheld`` has the excluded paths with
    Threefold's secrets. ``owners``, ``follow`` and ``accept`` are the settings of these names. ``others`` has the paths
    of the other sets of this host.
    """

    name: str
    root: Path
    exclude: tuple[str, ...] = ()
    waits: bool = True
    servers: Mapping[Path, str] = field(default_factory=dict)
    withheld: tuple[str, ...] = ()
    owners: str | None = None
    follow: tuple[str, ...] = ()
    accept: tuple[str, ...] = ()
    others: tuple[Path, ...] = ()


async def check_path(files: LocalSet, clock: Clock) -> tuple[list[Finding], FolderSurvey | None]:
    """Check the path of a set of files on this machine: that it exists, is readable, and can be stored.

    Returns the findings, and the survey of the files, which is None if the path could not be read.
    """
    name = f"files {files.name}"
    until = clock.monotonic() + _SURVEY_S

    def look() -> tuple[list[Finding], FolderSurvey]:
        """Walk the set and derive its findings. This blocks, so it runs in a thread."""
        found = survey(
            files.root, excluding(files.exclude), lambda: clock.monotonic() < until, files.follow, files.others
        )
        return [
            *_servers(files, found),
            *_contents(files, found),
            *_links(files, found),
            *_left_out(files, found),
            *_file_system(files),
            *_owners(files),
        ], found

    try:
        async with asyncio.timeout(_TIMEOUT_S):
            return await asyncio.wrap_future(in_own_thread(look))
    except TimeoutError:
        cause = f"{_path(files.root)} does not answer"
        remedy = "check its file system"
    except FileNotFoundError:
        cause = f"{_path(files.root)} not found on this host"
        remedy = Remedy(
            "correct `path` in [[files]], or run ", Command("check").quoted, " on the host that has the files"
        )
    except OSError as error:
        cause = f"user {_user()} cannot read {_path(files.root)}: {(error.strerror or 'unknown reason').lower()}"
        remedy = Remedy("run ", Command("check").quoted, " as the agent's user")
    return [Finding(f"files-path/{files.name}", Severity.WARNING, cause, remedy, subject=name)], None


def _servers(files: LocalSet, found: FolderSurvey) -> Iterator[Finding]:
    """Fail the check if the set contains the folder of a PostgreSQL server or of a store.

    Storing such a folder changes it, without end. The survey cannot recognise a folder that this user may not read, so
    the known folders in ``files.servers`` are checked too.
    """
    root = files.root.resolve()
    excluded = excluding(files.exclude)
    inside = dict(found.servers)
    for folder, kind in files.servers.items():
        if (real := folder.resolve()).is_relative_to(root) and os.path.lexists(real):
            parts = [os.fsencode(each) for each in real.relative_to(root).parts]
            if not any(excluded(b"/".join(parts[: number + 1])) for number in range(len(parts))):
                inside.setdefault(b"/".join(parts), kind)
    for path, kind in inside.items():
        cause = f"{_path(root / os.fsdecode(path))} is {kind}, which must not be in a set of files"
        remedy = f'add "/{shown(path)}" to `exclude` in [[files]]' if path else "correct `path` in [[files]]"
        yield Finding(
            f"files-server-folder/{files.name}/{shown(path)}",
            Severity.CRITICAL,
            cause,
            remedy,
            subject=f"files {files.name}",
        )


def _contents(files: LocalSet, found: FolderSurvey) -> Iterator[Finding]:
    """Report how many files the set has, or warn if it has none or some are unreadable."""
    name = f"files {files.name}"
    root = _path(files.root)
    if found.unreadable.count:
        cause = f"user {_user()} cannot read {_some(found.unreadable, 'path')}"
        yield Finding(
            f"files-unreadable/{files.name}",
            Severity.WARNING,
            cause,
            f"give the agent's user read access to all of {root}",
            subject=name,
        )
    elif found.complete and not found.files:
        yield Finding(
            f"files-empty/{files.name}",
            Severity.WARNING,
            f"{root} has no files",
            "is the path right, and its volume mounted?",
            subject=name,
        )
    else:
        amount = f"{'' if found.complete else 'more than '}{plural(found.files, 'file')} ({size(found.size)})"
        yield Finding(
            f"files-path/{files.name}", Severity.OK, f"{amount} at {root}, readable for user {_user()}", subject=name
        )


def _links(files: LocalSet, found: FolderSurvey) -> Iterator[Finding]:
    """Report symbolic links that lead out of the set, and entries of the setting `follow` that are no links."""
    name = f"files {files.name}"
    key = f"link:{files.name}/"
    accepted = Examples()
    others = Examples()
    to_follow = list(files.follow)
    for link in files.follow:
        if not os.path.islink(files.root / link):  # noqa: PTH114 - it raises no error
            cause = f"`follow` has {quoted(link)}, which is no link here, and so has no effect"
            severity = (
                Severity.OK if os.path.lexists(files.root / link) else Severity.WARNING
            )  # a recovery gives a folder
            yield Finding(
                f"files-follow/{files.name}/{link}", severity, cause, "correct or delete it in [[files]]", subject=name
            )
    for path in sorted(found.links_out):
        is_left = is_accepted(key + shown(path), files.accept)
        (accepted if is_left else others).add(path)
        to_follow += [] if is_left or others.count > _MAX_TO_FOLLOW else [shown(path)]
    if others.count:
        cause = f"the set does not include the targets of {_some(others, 'link')}, which are outside it"
        links = ", ".join(map(quoted, dict.fromkeys(to_follow)))
        remedy = f"set follow = [{links}] in [[files]]; or {accept_hint(key + shown(others.first[0]))}"
        yield Finding(f"files-link-out/{files.name}", Severity.WARNING, cause, remedy, subject=name)
    if accepted.count:
        yield Finding(
            f"files-link-accepted/{files.name}",
            Severity.OK,
            f"accepted: the targets of {_some(accepted, 'link')} are not protected",
            subject=name,
            traits=(Trait.LIMIT,),
        )


def _left_out(files: LocalSet, found: FolderSurvey) -> Iterator[Finding]:
    """Note which files of the set are not stored on purpose: Threefold's secrets, and special files."""
    name = f"files {files.name}"
    if present := [each for each in files.withheld if os.path.lexists(files.root / each)]:
        cause = f"not stored, because no store may have a store's key: {', '.join(present)}"
        yield Finding(f"files-withheld/{files.name}", Severity.OK, cause, subject=name, traits=(Trait.LIMIT,))
    if found.special.count:
        yield Finding(
            f"files-special/{files.name}",
            Severity.OK,
            f"not stored: {_some(found.special, 'special file')}",
            subject=name,
            traits=(Trait.LIMIT,),
        )


def _owners(files: LocalSet) -> Iterator[Finding]:
    """Note that a recovery keeps the numeric owners, if the set is a container's volume and `owners` is unset."""
    if files.owners is None and is_volume(files.root):
        cause = "a container's volume: a recovery keeps the numbers of its owners"
        yield Finding(f"files-owners/{files.name}", Severity.OK, cause, subject=f"files {files.name}")


def _file_system(files: LocalSet) -> Iterator[Finding]:
    """Warn if commits are meant to wait for a set on a remote file system, which can only be scanned."""
    if files.waits and (kind := remote_file_system(files.root)):
        cause = f"saves cannot wait for files on {kind}"
        effect = "they are scanned, and a disaster loses the newest"
        yield Finding(
            f"files-remote/{files.name}",
            Severity.WARNING,
            cause,
            "set wait = false in [[files]]",
            effect,
            subject=f"files {files.name}",
        )


def check_watches(sets: Sequence[tuple[FolderSurvey, SetStatus | None]]) -> Iterator[Finding]:
    """Check that this machine allows an inotify watch for each folder of the sets that commits wait for.

    Each set's survey comes with its agent's report, whose count replaces an unfinished one.
    """
    counts = [_count_watches(*each) for each in sets]
    folders = sum(count for count, _ in counts)
    complete = all(is_whole for _, is_whole in counts)
    if (limit := watch_limit()) is None or (complete and not folders):
        return
    counted = f"{'' if complete else 'more than '}{plural(folders, 'folder')}"
    cause = f"{counted} to watch, and {limit.watches:,} watches allowed"
    if any(status and status.has_fanotify for _, status in sets):
        cause += "; the agent watches the other folders with fanotify, which has no such limit"
    remedy = f"-- shell, and in /etc/sysctl.d: {limit.command(folders)}"
    if any(each.kind == FilesProblemKind.TOO_FEW_WATCHES for _, status in sets if status for each in status.problems):
        yield Finding("inotify", Severity.WARNING, f"{cause}, but the agent has got too few", remedy, subject="inotify")
    elif not limit.suffices(folders):
        effect = "saves will not wait for the folders beyond that"
        yield Finding("inotify", Severity.WARNING, cause, remedy, effect, subject="inotify")
    elif not complete:
        remedy = "run this check again while the files agent runs, which counts all folders"
        yield Finding(
            "inotify-uncounted",
            Severity.WARNING,
            f"{cause}: the count was not finished in time",
            remedy,
            subject="inotify",
        )
    else:
        yield Finding("inotify", Severity.OK, cause, subject="inotify")


def _count_watches(found: FolderSurvey, status: SetStatus | None) -> tuple[int, bool]:
    """Return how many inotify watches a set needs, and whether that count is finished."""
    if status is None or status.starting or not (status.watches or status.has_fanotify):
        return found.folders, found.complete
    return status.watches if status.has_fanotify else max(status.watches, found.folders), True


async def check_queries(
    name: str,
    rows: RowSource,
    dsn: str,
    root: Path | None,
    follow: tuple[str, ...] = (),
    lacking: Lacking = (),
) -> list[Finding]:
    """Check a set's query in each of its databases, as `check_query` does in one."""
    if not is_pattern(rows.database):
        return [await check_query(name, rows.references, dsn, rows.database, root, follow, lacking=lacking)]
    title = f"references of {name}"
    try:
        databases = await databases_of(dsn, rows)
    except ThreefoldError as error:
        return [
            error.as_finding(f"references-unchecked/{name}", Severity.WARNING, subject=title).within("not checked: ")
        ]
    if not databases:
        cause = f"no database {rows.database} that admits the role has the tables of the query"
        remedy = "check `database` in [[files]], and pg_hba.conf"
        return [Finding(f"references-unchecked/{name}", Severity.WARNING, cause, remedy, subject=title)]
    found = []
    for database in databases:
        links = tuple(each.removeprefix(f"{database}/") for each in follow if each.startswith(f"{database}/"))
        own = {path.removeprefix(f"{database}/") for path in lacking}
        one = await check_query(
            name, rows.references, dsn, database, root / database if root else None, links, lacking=own
        )
        found.append(replace(one, id=f"{one.id}/{database}", cause=f"in {database}: {one.cause}"))
    return found


async def check_query(
    name: str,
    query: str,
    dsn: str,
    database: str,
    root: Path | None,
    follow: tuple[str, ...] = (),
    *,
    lacking: Lacking = (),
) -> Finding:
    """Check that the query in a set's `references` runs on the primary.

    With ``root``, also look there for the files that the query's first rows refer to. ``lacking`` has the uploads that
    never returned.
    """
    title = f"references of {name}"
    folder = None if root is None else ReferencedFolder(root, follow=follow, lacking=lacking)
    try:
        dsn = await primary_dsn(dsn)
    except ThreefoldError as error:
        return error.as_finding(f"references-unchecked/{name}", Severity.WARNING, subject=title).within("not checked: ")
    try:
        conninfo = checked_conninfo(dsn, dbname=database, application_name="threefold check")
        async with await psycopg.AsyncConnection.connect(conninfo, autocommit=True, prepare_threshold=None) as link:
            with deadline(link.pgconn.socket, _TIMEOUT_S):
                return Finding(f"references/{name}", *await _run_query(link, name, query, folder), subject=title)
    except psycopg.Error as error:
        cause = f"cannot open database {database}: {server_errors.one_line(str(error))}"
        return Finding(
            f"references-unchecked/{name}",
            Severity.WARNING,
            cause,
            "check `database` in [[files]], and pg_hba.conf",
            subject=title,
        )
    except TimeoutError as error:
        return Finding(
            f"references-unchecked/{name}",
            Severity.WARNING,
            f"not checked: {error}",
            Command("drill run"),
            subject=title,
        )
    except ThreefoldError as error:
        if isinstance(error.__cause__, psycopg.errors.InsufficientPrivilege):  # the role needs no rights on tables
            cause = "not run, because the role may not read its tables; a drill runs it in the recovered copy"
            return Finding(f"references/{name}", Severity.OK, cause, subject=title)
        return Finding(
            f"references-query/{name}",
            Severity.WARNING,
            f"every drill would fail: {error.message}",
            error.hint,
            subject=title,
        )


async def _run_query(
    link: Connection, name: str, query: str, folder: ReferencedFolder | None
) -> tuple[Severity, str, str]:
    """Run a set's reference query, and return the severity, the cause and the remedy of its finding.

    With a ``folder``, the files of the first rows are looked for in it.
    """
    if folder is None:
        async with read_only(link, name):
            await normalised(link, name, query)
        return Severity.OK, "the query runs; its files were not looked for on this host", ""
    found = await check_references(link, name, query, folder, checksums=False, limit=_MAX_REFERENCES)
    cause = ("the first " if found.references == _MAX_REFERENCES else "") + found.summary
    if not found.faults:
        return Severity.OK, cause, ""
    remedy = "correct `path` or `references` in [[files]], or restore these files: a drill fails without them"
    if ReferenceFault.OUTSIDE in found.faults:
        remedy = f"if these files are behind a link, add it to `follow` in [[files]]; otherwise {remedy}"
    return Severity.WARNING, f"{cause}: {', '.join(found.examples)}", remedy


def _some(examples: Examples, noun: str) -> str:
    """Put a count of paths into words, with the first of them, such as "5 links (a, b, c, ...)"."""
    more = ", ..." if examples.count > len(examples.first) else ""
    return f"{plural(examples.count, noun)} ({', '.join(map(shown, examples.first))}{more})"


def _path(path: Path) -> str:
    """Format a path for a message, with unprintable bytes escaped."""
    return shown(os.fsencode(path))


def _user() -> str:
    """Return the name of the user who runs the check, or the numeric id if it has no name."""
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:  # in a container
        return str(os.getuid())
