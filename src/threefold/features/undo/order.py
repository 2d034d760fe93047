"""Orders tables by their foreign keys. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

T = TypeVar("T")


def reachable(start: T, neighbours: Callable[[T], Iterable[T]]) -> frozenset[T]:
    """Return ``start`` and everything that can be reached from it by following ``neighbours`` repeatedly."""
    found, waiting = {start}, [start]
    while waiting:
        new = set(neighbours(waiting.pop())) - found
        found |= new
        waiting += new
    return frozenset(found)


def parents_first(tables: Sequence[T], parents: Callable[[T], Iterable[T]]) -> list[list[T]]:
    """Sort tables into groups so that each group comes after the groups that it references.

    The tables of a cycle form one group, and any other table is a group of its own. This works because the tables of
    one cycle have the same ancestors, and a child outside of the cycle has more.
    """
    groups: dict[frozenset[T], list[T]] = {}
    for table in tables:
        groups.setdefault(reachable(table, parents), []).append(table)
    return [groups[ancestors] for ancestors in sorted(groups, key=len)]
