"""The WAL readers: compiled if the installation has built them from this very source, otherwise in Python."""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING

from threefold.postgres.wal.compiled_source import module_name
from threefold.postgres.wal.heap import EventReader, PositionFinder
from threefold.postgres.wal.heap_counts import ChangeCounter
from threefold.postgres.wal.heap_values import ValueReader
from threefold.postgres.wal.page_search import next_page_with

__all__ = ["COMPILED", "ChangeCounter", "EventReader", "PositionFinder", "ValueReader", "next_page_with"]

COMPILED = False
if not TYPE_CHECKING:
    with suppress(ImportError, OSError):
        _module = import_module(f"{__package__}.{module_name()}")
        ChangeCounter, EventReader, PositionFinder = _module.ChangeCounter, _module.EventReader, _module.PositionFinder
        ValueReader, next_page_with = _module.ValueReader, _module.next_page_with
        COMPILED = True
