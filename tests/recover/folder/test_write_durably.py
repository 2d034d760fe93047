"""A recovery rewrites PostgreSQL's settings without changing their bytes."""

import locale

import pytest

from threefold.recover.folder.durable_writes import write_durably


@pytest.mark.parametrize("encoding", ["utf-8", "iso-8859-1", "ascii"])
def test_text_that_was_read_in_the_locale_keeps_its_bytes(tmp_path, monkeypatch, encoding) -> None:
    monkeypatch.setattr(locale, "getpreferredencoding", lambda **_: encoding)
    original = b"caf\xc3\xa9 and caf\xe9"
    write_durably(tmp_path / "postgresql.auto.conf", original.decode(encoding, errors="surrogateescape"))
    assert (tmp_path / "postgresql.auto.conf").read_bytes() == original
