"""The values of `accept` in [system]."""

import tomllib

import pytest

from threefold.protect.applications.acceptance import is_accepted, meaningless, quoted


@pytest.mark.parametrize(
    ("value", "accepted"),
    [("link:uploads/[a].b", True), ("link:uploads/*", True), ("link:uploads", False), ("link:uploads/axb", False)],
)
def test_only_a_star_is_special(value, accepted):
    assert is_accepted("link:uploads/[a].b", ["open:*", value]) is accepted


def test_a_key_can_be_copied_into_the_settings():
    key = 'link:uploads/"a"\\xff ü 📎'
    assert tomllib.loads(f"accept = [{quoted(key)}]") == {"accept": [key]}


def test_a_key_with_an_unknown_kind_or_set_is_named():
    wrong = ["lnk:uploads/x", "link:upload/scan", "link:uploads2/*", "lookup:up"]
    right = ["*", "link:*", "link:up*", "open:uploads", "busy:uploads/a.log", "rows:uploads@3", "set:old", "keys:crm"]
    assert meaningless([*wrong, *right, "own-disk"], ["uploads"]) == wrong
