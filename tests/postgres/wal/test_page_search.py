"""The search for pages finds exactly those on which a complete parse finds a record of the type."""

from __future__ import annotations

import random

import pytest

from tests.support.postgres.wal_pages import BASE, MB, PAGE, Log
from threefold.postgres.wal import page_search, readers

TYPES = [(5, 0x00), (0, 0x60), (255, 0xF0)]


def _pages(module, wal):
    table, page, found = page_search.type_table(TYPES), BASE, []
    while (page := module.next_page_with(wal, table, BASE, page, BASE + len(wal), MB)) >= 0:
        found.append(page)
        page += PAGE
    return found


@pytest.mark.parametrize("module", [page_search, readers])
def test_a_header_is_found_at_every_distance_from_the_end_of_a_page_and_of_a_segment(module) -> None:
    for boundary in (BASE + PAGE, BASE + MB):
        for distance in (8, 16, 24, 32):
            log = Log()
            while log.at < boundary - PAGE:
                log.record(bytes(4000))
            log.record(bytes(boundary - distance - max(log.at, BASE + 40) - 24))
            log.record(b"wanted", manager=5)
            assert log.whole[-1].start == boundary - distance
            assert _pages(module, bytes(log.data)) == [boundary - PAGE]


@pytest.mark.parametrize("module", [page_search, readers])
def test_random_records_and_data_that_looks_like_them(module) -> None:
    chance, log = random.Random(1), Log()
    while log.at < BASE + 3 * MB:
        manager, info = chance.choice(TYPES) if chance.random() < 0.05 else chance.choice([(10, 0x00), (5, 0x10)])
        body = bytes([0x60, 0, 0, 0, 0, 0, 0, 0]) * chance.choice([0, 3, 40, 1500])
        log.record(body, manager=manager, info=info | chance.randrange(4))
        if chance.random() < 0.003:
            log.switch()
    wanted = {
        each.start - each.start % PAGE for each in log.whole if (each.resource_manager, each.info & 0xF0) in TYPES
    }
    assert len(wanted) > 10
    assert _pages(module, bytes(log.data)) == sorted(wanted)
    for end in (0, 1, 23, 41, 57, PAGE + 9):
        assert set(_pages(module, bytes(log.data[:end]))) <= wanted
