"""The statements of a dump lose the column option that only the source's release knows, and nothing else."""

from __future__ import annotations

import pytest

from threefold.features.managed_database.schema.dump import without_column_versions

ALTER = 'ALTER TABLE ONLY public.t ALTER COLUMN "it\'s\n""b"" SET (x)" SET '
LOOKALIKE = "\nALTER TABLE ONLY public.t ALTER COLUMN a SET (pg_attver=1);\n"


@pytest.mark.parametrize(
    ("options", "kept"),
    [
        ("pg_attver=22158952", ""),
        ("pg_attver=22158952, n_distinct=5", f"{ALTER}(n_distinct=5);\n"),
        ("n_distinct=-0.5, pg_attver=1", f"{ALTER}(n_distinct=-0.5);\n"),
        ("n_distinct=5", f"{ALTER}(n_distinct=5);\n"),
    ],
)
def test_only_the_version_of_a_column_is_removed(options: str, kept: str) -> None:
    table = f"CREATE TABLE public.t (\n    \"{LOOKALIKE}\" text DEFAULT 'it''s{LOOKALIKE}'\n);\n"
    assert without_column_versions(table + f"{ALTER}({options});\n" * 2) == table + kept * 2
