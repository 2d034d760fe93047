"""What an application can add to the general rule. The base class adds nothing and is used for any database."""
# ruff: noqa: ARG002 - subclasses use the arguments

from __future__ import annotations

from collections.abc import Collection, Mapping

from threefold.features.undo.records_results import Author
from threefold.features.undo.tables import DatabaseCatalog, UserTable
from threefold.features.undo.undo_session import UndoSession


class ApplicationRules:
    """The hooks by which an application adapts an undo to its own tables. These defaults change nothing.

    An argument ``values`` maps each column of a row to an SQL expression of its text.
    """

    deletion_mark = ""  # the column whose update deletes a row
    reuses_keys = True  # a new row can get the key of a deleted one
    records_writes = False  # the application's history and time stamps show a write that is made with SQL

    def add_references(self, catalog: DatabaseCatalog, *, owned_only: bool = False) -> None:
        """Add to ``catalog`` the application's references between tables that have no foreign key.

        With ``owned_only``, add only those by which a row belongs to another.
        """

    def check_transaction(self, tables: Collection[UserTable]) -> None:
        """Raise Refused if a transaction that changed these tables must not be taken back."""

    def writes(self, table: UserTable) -> bool:
        """Tell whether an undo or a restore may ever set this table's rows back."""
        return True

    def shows(self, table: UserTable) -> bool:
        """Tell whether this table's values may be shown to the user."""
        return True

    def erased(self, values: Mapping[str, str]) -> str | None:
        """Return an SQL condition for rows that were erased on request, or None if no row can be.

        Such rows are neither written nor shown.
        """
        return None

    def insert_values(self, table: UserTable, values: Mapping[str, str]) -> dict[str, str]:
        """Return SQL expressions for the columns that must not get their old value when a row is inserted again."""
        return {}

    async def begin(self, session: UndoSession, action: str, author: Author) -> None:
        """Prepare the writing transaction for the application, before any row is locked or written."""

    async def finish(self, session: UndoSession, action: str, author: Author, rows: int) -> None:
        """Let the application record the write in the same transaction. It is called only if rows were written."""
