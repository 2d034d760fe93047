"""Moves telephone calls to the second contact centre, and back."""
