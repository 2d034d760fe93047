"""The words with which a preview begins."""

from __future__ import annotations

import pytest

from threefold.features.undo.records_results import TableCounts
from threefold.features.undo.tables import DatabaseCatalog, ForeignKey, UserTable
from threefold.features.undo.undo_words import summary_of_counts

_NAMES = ("companies", "customers", "orders", "order_items", "res_partner", "status", "notes", "users", "teams")
_REFERENCES = "customers>companies orders>customers order_items>orders users>teams teams>users notes>notes"


def _catalog() -> DatabaseCatalog:
    tables = {name: UserTable(oid, "public", name, False, True, frozenset(), False) for oid, name in enumerate(_NAMES)}
    for child, parent in (each.split(">") for each in _REFERENCES.split()):
        ForeignKey("", tables[child], tables[parent], {}).attach()
    return DatabaseCatalog([*tables.values(), UserTable(99, "old", "notes", False, True, frozenset(), False)])


@pytest.mark.parametrize(
    ("deleted", "updated", "expected"),
    [
        ({}, {}, ""),
        ({"customers": 5, "orders": 10, "order_items": 30}, {}, "5 customers, 40 related rows"),
        ({"customers": 1}, {"orders": 1}, "1 row of customers, 1 related row"),
        ({"customers": 5, "orders": 40}, {"companies": 1}, "5 customers, 1 row of companies, 40 related rows"),
        ({}, {"customers": 5, "orders": 4000}, "4,000 orders, 5 customers"),
        ({"users": 9, "teams": 2}, {}, "2 teams, 9 related rows"),
        ({"notes": 3, "old.notes": 2}, {}, "3 rows of public.notes, 2 rows of old.notes"),
        (
            {"res_partner": 9, "status": 8, "notes": 7, "customers": 2, "orders": 20},
            {"users": 0},
            "9 rows of res_partner, 8 rows of status, 7 notes, 22 other rows",
        ),
    ],
)
def test_the_main_tables_are_named_and_the_others_added_up(deleted, updated, expected) -> None:
    counts = [
        TableCounts(name if "." in name else f"public.{name}", 0, updated.get(name, 0), deleted.get(name, 0))
        for name in deleted | updated
    ]
    assert summary_of_counts(counts, _catalog()) == expected
