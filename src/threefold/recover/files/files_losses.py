"""Lists what the recovered files lack, as notes for the recovery's verdict (point/verdict.py)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from threefold.kernel.file_versions import FileVersions
from threefold.kernel.output.notes import FilesDoubt, Lack, Omission
from threefold.kernel.output.words import plural
from threefold.kernel.parsing.time_text import iso_milliseconds
from threefold.protect.files.rows.lacking_files import LackCause
from threefold.protect.files.sources.path_changes import STILL_OPEN
from threefold.recover.files.files_request import RecoveredSet
from threefold.storage.files.file_version import time_of


def losses_of(found: RecoveredSet) -> Iterator[str]:
    """Yield a note for each way in which a set may differ from what the application has saved."""
    name = found.name
    yield from found.notes  # the verdict ignores those without a kind
    yield from found.doubts.notes
    if found.follows and not (found.error or found.restored):
        yield Omission(f"the files of {name} are still to come")
    elif found.written and found.added_later:
        yield Omission(f"{name} was not protected yet at this moment")
    elif not found.complete:
        yield Lack(f"not all files of {name} are back")
    elif any(each.reason != STILL_OPEN for each in found.unstored):  # an open file has what the last save waited for
        yield FilesDoubt(f"some files of {name} were not stored")
    elif found.doubts.notes:
        yield Omission(f"the stores cannot show that {name} has all its files")
    for cause, count in found.rows.counts.items() if found.rows else ():
        if cause is LackCause.UNPROTECTED:
            yield Lack(f"{plural(count, 'saved file')} of {name} had not reached the stores")
        elif cause is not LackCause.NEVER_RETURNED:
            yield FilesDoubt(f"rows of the database lack their files in {name}")


def damage_doubts(sets: Sequence[RecoveredSet], *, is_latest: bool) -> Iterator[str]:
    """Yield a note if ransomware has damaged the recovered files, or may have damaged the database."""
    judged = [found.good for found in sets if found.good]
    damaged = [good for good in judged if good.damaged.count or good.rule is not FileVersions.UNCLEAR]
    if any(good.rule is FileVersions.STORED for good in damaged):
        yield FilesDoubt("files are as they were rewritten. For their good versions, recover with --file-versions good")
    if damaged and is_latest:
        since = time_of(min(good.since_us for good in damaged))
        yield FilesDoubt(
            f"files were rewritten from {since:%Y-%m-%d %H:%M:%S} UTC on. The database includes the saves after that. "
            f"For the state before, recover with --to {iso_milliseconds(since)} --file-versions good"
        )
