"""The exception for violated guarantees, such as lost data."""

from __future__ import annotations


class InvariantViolation(AssertionError):
    """An acknowledged change is lost or duplicated, or two sites acknowledged changes at the same time."""


def check_invariant(invariant: bool, what: str) -> None:
    """Raises InvariantViolation."""
    if not invariant:
        raise InvariantViolation(what)
