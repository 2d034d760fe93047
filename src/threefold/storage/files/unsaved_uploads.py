"""The journal's notices of uploads that had never returned at a recovery, whose rows may therefore lack a file. Pure.

Such a notice excuses its path only until a file is stored there. After that, a missing file is a loss.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from threefold.storage.files.choice import NO_LIMIT
from threefold.storage.files.file_version import Kind, Version
from threefold.storage.files.set_objects import NoticeKind, SetNotice

_EXCUSES: Final = "never-returned"  # the notice's key, until prune has seen a later file


def unsaved_notice(path: str, run: int, line: int) -> SetNotice:
    """Return the record of one upload, for the agent that runs on ``line`` after the recovery.

    It has no start, so no build takes it for a gap. It ends at no time, so prune keeps it.
    """
    return SetNotice(NoticeKind.LACKING, path, run, 0, NO_LIMIT, line, key=_EXCUSES)


def unsaved_notices(notices: Iterable[SetNotice]) -> dict[str, SetNotice]:
    """Return the records of such uploads by their paths, also those that no longer excuse anything."""
    return {each.path: each for each in notices if each.kind == NoticeKind.LACKING}


def excuses(notice: SetNotice, versions_of: Callable[[bytes], Sequence[Version]], at_us: int = NO_LIMIT) -> bool:
    """Decide whether no file was stored at the notice's path between the recovery and ``at_us``.

    An older file that the recovery has restored there gets a new version too, which does not count. A deletion
    does, because a running agent keeps only the last version of a path.
    """
    if notice.key != _EXCUSES or "\\" in notice.path:  # an escaped path cannot be looked up
        return False
    versions = versions_of(notice.path.encode())
    older = {(each.data, each.mtime_ns) for each in versions if each.line < notice.line and each.kind is Kind.FILE}
    later = (each for each in versions if each.line >= notice.line and each.changed_us <= at_us)
    return all((each.data, each.mtime_ns) in older for each in later)
