"""Recognises the findings about a single store by their subjects, which `check --json` gives as names."""

from __future__ import annotations

from typing import Final

OF_A_STORE: Final = ("store ", "lock on ")  # how the subjects of requirements.py begin
