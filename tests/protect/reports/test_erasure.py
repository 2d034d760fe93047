"""What the contents of the stores say about an erasure."""

from __future__ import annotations

import pytest

from threefold.protect.reports.erased_stores import Content, Contents


def contents(names: str) -> Contents:
    return Contents({f"S{number}": Content[each] for number, each in enumerate(names.split(), 1)})


@pytest.mark.parametrize(
    ("found", "text"),
    [
        ("EMPTY EMPTY LOG", "S1 and S2 were erased: only the store S3 is left"),
        ("UNMARKED EMPTY LOG", "were erased, unless the disk of S1 is not mounted: only the store S3 is left"),
        ("UNMARKED UNMARKED EMPTY", "S1 or S2 is not mounted: the database's server may have the only copy"),
        ("REMAINS EMPTY EMPTY", "the log was damaged or deleted, but snapshots are left on S1"),
    ],
)
def test_a_disk_that_may_be_unmounted_is_not_called_erased(found: str, text: str) -> None:
    assert contents(found).finding().text.endswith(text)


@pytest.mark.parametrize(
    ("then", "stays"),
    [("UNKNOWN UNKNOWN LOG", True), ("EMPTY UNKNOWN LOG", True), ("LOG UNKNOWN LOG", False), ("EMPTY LOG LOG", False)],
)
def test_an_erasure_ends_only_when_the_stores_rule_it_out(then: str, stays: bool) -> None:
    before = contents("EMPTY EMPTY LOG").finding()
    assert contents(then).finding(before) == (before if stays else None)
    assert contents(then).finding() is None
