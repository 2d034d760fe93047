"""Learns from a folder how an application derives the path of a file from the name that its row has.

Such an application spreads its files over folders, so that none gets too large. For the value ``abcdef`` of a column:

    ab/cd/abcdef        the first characters, also as a/ab/abcdef, or the last ones: ef/abcdef
    ab/cdef             the same, but the file has only the rest of the name
    e/e8/abcdef         the first characters of the name's MD5 digest
    data/ab/abcdef.bin  any of these, with a fixed folder or a fixed ending

A *layout* is an SQL expression for the path, in which `VALUE` stands for the column.
"""

from __future__ import annotations

import hashlib
import os
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import accumulate, islice
from pathlib import Path
from typing import Final

from threefold.kernel.output.sql_text import literal

VALUE: Final = "\0"  # no name contains it
_SAMPLE_FOLDERS: Final = 300
_FILES_PER_FOLDER: Final = 3
_MAX_LAYOUTS: Final = 8


def layouts_of(root: Path) -> list[str]:
    """List the layouts that fit most of the folder's first files. The first is the path as the row has it. Blocks."""
    found = Counter[str]()
    for folder, _, names in islice(os.walk(root), _SAMPLE_FOLDERS):
        folders = Path(folder).relative_to(root).parts
        for name in names[:_FILES_PER_FOLDER] if folders else ():
            if "".join((*folders, name)).isprintable():
                found.update(dict.fromkeys(_layouts(folders, name), 1))
    return [VALUE, *(layout for layout, _ in found.most_common(_MAX_LAYOUTS))]


def _layouts(folders: Sequence[str], name: str) -> Iterator[str]:
    """Yield the layouts that can have led to one file."""
    stem, dot, ending = name.rpartition(".")
    spellings = [(name, ""), *([(stem, f" || {literal(dot + ending)}")] if stem else [])]
    for count in range(len(folders)):
        fixed, derived = folders[:count], folders[count:]
        if any(each.isdigit() for each in fixed):  # a year or a number changes
            break
        for value, suffix in spellings:
            for *parts, file in _derivations(derived, value):
                yield f"concat_ws('/', {', '.join((*map(literal, fixed), *parts, file + suffix))})"


def _derivations(folders: Sequence[str], name: str) -> Iterator[list[str]]:
    """Yield the expressions for the folders and the file, for each rule by which ``name`` gives these folders."""
    lengths = [len(each) for each in folders]
    starts = [0, *accumulate(lengths)]
    pieces = list(zip(starts, lengths, strict=False))
    digest = hashlib.md5(name.encode(), usedforsecurity=False).hexdigest()
    for text, source in ((name, VALUE), (digest, f"md5({VALUE})")):
        if text.startswith("".join(folders)):
            yield [*(f"substr({source}, {start + 1}, {length})" for start, length in pieces), VALUE]
        elif all(map(text.startswith, folders)):
            yield [*(f"left({source}, {length})" for length in lengths), VALUE]
    if name.endswith("".join(reversed(folders))):
        yield [*(f"left(right({VALUE}, {start + length}), {length})" for start, length in pieces), VALUE]
    # The row can also have the folders' names and the file's, without the slashes.
    yield [
        *(f"substr({VALUE}, {start + 1}, {length})" for start, length in pieces),
        f"substr({VALUE}, {starts[-1] + 1})",
    ]
