"""What an application can add to the general rule. The base class adds nothing and is used for any database."""
# ruff: noqa: ARG002 - subclasses use the arguments

from __future__ import annotations

from collections.abc import Collection, Mapping

from threefold.engine.undo.results import Author
from threefold.engine.undo.session import Session
from threefold.engine.undo.tables import Catalog, Table


class ApplicationRules:
    """``values``: for each column of a row, an SQL expression of its text."""

    deletion_mark = ""  # the column whose update deletes a row
    records_writes = False  # the application's history and time stamps show a write that is made with SQL

    def add_references(self, catalog: Catalog, *, owned_only: bool = False) -> None:
        """Add the references that have no foreign key. ``owned_only``: those by which a row belongs to another."""

    def check_transaction(self, tables: Collection[Table]) -> None:
        """Raise Refused if a transaction that changed these tables must not be taken back."""

    def writes(self, table: Table) -> bool:
        """Whether the table's rows are ever set back."""
        return True

    def shows(self, table: Table) -> bool:
        """Whether the table's values are shown to the user."""
        return True

    def erased(self, values: Mapping[str, str]) -> str | None:
        """An SQL condition for rows that were erased on request. They are neither written nor shown."""
        return None

    def insert_values(self, table: Table, values: Mapping[str, str]) -> dict[str, str]:
        """SQL expressions for the columns of a returning row that do not get their old value."""
        return {}

    async def begin(self, session: Session, action: str, author: Author) -> None:
        """Runs first in the writing transaction."""

    async def finish(self, session: Session, action: str, author: Author, rows: int) -> None:
        """Runs last in the writing transaction, if it has written rows."""
