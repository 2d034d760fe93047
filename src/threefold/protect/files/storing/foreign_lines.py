"""Finds the lines of a set that a clone has written, so that a new branch does not inherit from them.

A clone has the timeline and the recoveries of its original. If it leads a part of the log, and the original then leads
the next one, only the folder shows which earlier line is the original's: it has files exactly as that line stored them.
"""

from __future__ import annotations

from threefold.protect.files.sources.folder import Folder
from threefold.protect.files.sources.source import Source, Stat
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.version import Kind, decode
from threefold.storage.quorum.parts import timeline_of


def foreign_lines(catalogue: Catalogue, source: Source, timeline: int) -> set[int]:
    """Return the lines of this timeline after the last one that has stored a file of this very folder. Blocks.

    A file is recognised by its inode and its ctime. If the folder has no such file, no line counts as foreign.
    """
    lines = {line for line in catalogue.summary.branches if timeline_of(line) == timeline}
    if len(lines) < 2 or not isinstance(source, Folder):
        return set()
    later = lines
    for _, records in catalogue.table.walk():
        files = [each for each in map(decode, records) if each.kind is Kind.FILE]
        if all(each.line not in later for each in files):
            continue
        found = next((stat for _, stat in source.walk(files[0].path, deep=False)), None)
        identity = (found.inode, found.ctime_ns) if isinstance(found, Stat) else None
        own = next((each.line for each in files if (each.inode, each.ctime_ns) == identity), 0)
        if own in later:
            later = {line for line in later if line > own}
        if not later:
            break
    return set() if later == lines else later
