"""Gives the chosen versions of a restore their paths in the target, and counts them in the result."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from threefold.protect.files.restoring.result import Listing, Restored
from threefold.protect.files.sources.changes import ancestors
from threefold.storage.files.choice import Chosen, Why
from threefold.storage.files.version import Flag, Kind, Version, is_safe

Placed = tuple[bytes, Version]  # a path that begins with the target's name, and the version that it gets


def with_target_paths(chosen: Iterable[Chosen], under: bytes, name: bytes, result: Restored) -> Iterator[Placed]:
    """Yield each chosen version with its path in the target, and count it in ``result``.

    For example, with ``under`` b"a" and the target's ``name`` b"out", b"a/b/c" gets the path b"out/b/c". Parents that
    the stores lack are added. A version whose path leads outside is listed as failed.
    """
    above: list[Placed] = []  # the folders that lead to the last path, from the outermost
    for version, why in chosen:
        path = _target_path(version.path, under, name)
        if path is None:
            result.failed.add(version.path, "its name leads outside the folder")
            continue
        while above and not path.startswith(above[-1][0] + b"/"):
            above.pop()
        lacks_parents = path.count(b"/") > len(above)
        if lacks_parents and version.kind is not Kind.DELETED:
            parents = _missing_parents(path, version, above)
            above += parents
            yield from parents
        if version.kind is Kind.FOLDER:
            above.append((path, version))
        _count(version, why, result, name)
        yield path, _with_flag_of_folder(version, above)


def _target_path(path: bytes, under: bytes, name: bytes) -> bytes | None:
    """Convert a path in the set to the path in the target, or return None if it would be outside the target."""
    if not is_safe(path):
        return None
    if path == under:
        return name
    prefix = under + b"/" if under else b""
    if not path.startswith(prefix):
        return None
    return name + b"/" + path.removeprefix(prefix)


def _missing_parents(path: bytes, version: Version, above: list[Placed]) -> list[Placed]:
    """Return the folders between those in ``above`` and a path, from the outermost.

    The stores have no version of them. They get that of the nearest folder, or else the owner and time of ``version``.
    """
    if above:
        _, model = above[-1]
    else:
        model = version._replace(kind=Kind.FOLDER, mode=0o750, flags=0, attributes=b"")
    parents = sorted(filter(None, ancestors(path)), key=len)
    return [(parent, model) for parent in parents[len(above) :]]


def _with_flag_of_folder(version: Version, above: list[Placed]) -> Version:
    """Mark a version of an earlier build as having no extended attributes, if its folder shows that it has none.

    After an upgrade, the agent stores the folders again, and only those files that have attributes.
    """
    if version.flags or not above:
        return version
    _, folder = above[-1]
    if folder.flags & Flag.ATTRIBUTES_READ:
        return version._replace(flags=Flag.ATTRIBUTES_READ)
    return version


def _count(version: Version, why: Why, result: Restored, name: bytes) -> None:
    """Count a chosen version in the result, and list it there if it is an extra file of the moment.

    A set's only file has no path, and is listed as ``name``.
    """
    if version.kind is Kind.FOLDER:
        result.folders += 1
        return
    if version.kind is Kind.FILE:
        result.files += 1
        result.size += version.size
        result.newest_us = max(result.newest_us, version.changed_us)
    elif version.kind is Kind.LINK:
        result.links += 1
    if why is not Why.CURRENT:
        result.extra.setdefault(why, Listing()).add(version.path or name)
