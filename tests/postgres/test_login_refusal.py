"""A refused login has its kind as a field, whatever language the server speaks."""

from __future__ import annotations

import gettext
from pathlib import Path
from types import SimpleNamespace

import psycopg
import pytest

from threefold.kernel.errors import BadInput, Unavailable
from threefold.postgres.login_refusal import (
    LoginRefusal,
    RefusalKind,
    access_line,
    is_by_access_rule,
    is_refusal,
    refusal_of,
)
from threefold.postgres.server_errors import of_connection

_NO_LINE = 'no pg_hba.conf entry for replication connection from host "%s", user "%s", %s'
_NO_SENDER = "number of requested standby connections exceeds max_wal_senders (currently %d)"


def _failed(*answers: str, severity: str = "FATAL") -> psycopg.Error:
    """The error of a connection for which libpq got these answers."""
    lines = (f'connection to server at "10.0.0.1", port 5432 failed: {severity}:  {each}' for each in answers)
    return psycopg.OperationalError("connection failed: " + "\n".join(lines))


def _refusal(error: psycopg.Error) -> LoginRefusal:
    refusal = refusal_of(of_connection(error))
    assert refusal is not None, error
    return refusal


@pytest.mark.parametrize(
    ("address", "line"),
    [
        ('"10.0.0.7"', 'hostssl all "a b" 10.0.0.7/32 scram-sha-256'),
        ("»fd00::7«", 'hostssl all "a b" fd00::7/128 scram-sha-256'),
        ('"[local]"', 'local all "a b" scram-sha-256'),
    ],
)
def test_the_line_admits_the_address_that_the_server_saw(address: str, line: str) -> None:
    refusal = _refusal(_failed(f'no pg_hba.conf entry for host {address}, user "a b"'))
    assert refusal.is_by_access_rule
    assert access_line("all", "a b", refusal.address, tls=True) == line


def test_a_wrong_password_needs_no_line() -> None:
    wrong_password = 'password authentication failed for user "threefold"'
    without_tls = _NO_LINE % ("10.0.0.7", "threefold", "no encryption")
    assert not is_by_access_rule(of_connection(_failed(wrong_password)))
    assert _refusal(_failed(wrong_password, without_tls)).kind is RefusalKind.WRONG_PASSWORD
    assert is_by_access_rule(of_connection(_failed('Peer authentication failed for user "threefold"')))


def test_a_server_that_does_not_answer_has_refused_nothing() -> None:
    error = of_connection(psycopg.OperationalError('connection to server at "::1" failed: Connection refused'))
    assert (type(error), refusal_of(error), is_refusal(error)) == (Unavailable, None, False)


def test_a_connection_that_breaks_during_the_login_is_no_lasting_refusal() -> None:
    login = SimpleNamespace(used_password=True, needs_password=False, user=b"threefold", db=b"postgres")
    broken = psycopg.OperationalError("connection failed: server closed the connection unexpectedly", pgconn=login)
    ended = psycopg.OperationalError(str(_failed("terminating connection due to administrator command")), pgconn=login)
    refused = psycopg.OperationalError(str(_failed("Passwort-Authentifizierung fehlgeschlagen")), pgconn=login)
    assert [_refusal(each).is_lasting for each in (broken, ended, refused)] == [False, False, True]


def test_the_translations_of_postgresql_have_the_same_kinds() -> None:
    catalogues = sorted(Path("/usr/share/locale").glob("*/LC_MESSAGES/postgres-*.mo"))
    if not catalogues:
        pytest.skip("needs Debian's PostgreSQL")
    for path in catalogues:
        with path.open("rb") as file:
            translated = gettext.GNUTranslations(file).gettext
        severity = translated("FATAL")
        for encryption, tls in (("SSL encryption", True), ("no encryption", False)):
            answer = translated(_NO_LINE) % ("10.0.0.7", "threefold", translated(encryption))
            error = _failed(answer, severity=severity)
            refusal = _refusal(error)
            assert (refusal.kind, refusal.address, refusal.tls) == (RefusalKind.NO_HBA_LINE, "10.0.0.7", tls), path
            assert isinstance(of_connection(error), BadInput)
        full = _failed(translated(_NO_SENDER) % 10, severity=severity)
        assert _refusal(full).kind is RefusalKind.NO_WAL_SENDER, path
        assert not is_refusal(of_connection(full))
