"""How the steps of `threefold init` ask the user, with or without a terminal."""

from __future__ import annotations


class Dialogue:
    """Asks the user's choices during the setup.

    This base class works without a terminal: every question has the empty answer, which selects its default.
    """

    interactive = False

    def ask(self, question: str, *, secret: bool = False) -> str:
        del question, secret
        return ""

    def say(self, text: str) -> None:
        """Explain the questions that follow."""
