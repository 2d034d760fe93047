"""The values of `accept` in [system]."""

import tomllib

import pytest

from threefold.engine.health.acceptance import is_accepted, quoted


@pytest.mark.parametrize(
    ("value", "accepted"),
    [("link:uploads/[a].b", True), ("link:uploads/*", True), ("link:uploads", False), ("link:uploads/axb", False)],
)
def test_only_a_star_is_special(value, accepted):
    assert is_accepted("link:uploads/[a].b", ["open:*", value]) is accepted


def test_a_key_can_be_copied_into_the_settings():
    key = 'link:uploads/"a"\\xff ü 📎'
    assert tomllib.loads(f"accept = [{quoted(key)}]") == {"accept": [key]}
