"""Invalid options and settings of the catch-up."""

from __future__ import annotations

from pathlib import Path

import pytest
from pydantic import ValidationError

from threefold.cli.catch_up.options import CatchUpOptions
from threefold.cli.catch_up.run import catch_up
from threefold.kernel.errors import BadInput
from threefold.settings.sections.failover_sections import CatchUpSection

LOCAL = ["http://127.0.0.1:1"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"server": ["dr1:8096"]}, "invalid --server"),
        ({"server": ["https://user:secret@dr1.test"]}, "invalid --server"),
        ({"server": ["http://dr1.test:8096"]}, "unencrypted"),
        ({"server": LOCAL, "token_file": Path("missing")}, "missing"),
        ({"server": LOCAL, "dsn": "user=a password=secret"}, "contains a password"),
        ({"server": LOCAL, "timeout": "10"}, "not a duration"),
        ({"server": LOCAL}, "no server runs in"),
        ({"token_file": Path("token")}, "need --server"),
    ],
)
def test_invalid_options(options: dict, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("THREEFOLD_CATCH_UP_TOKEN", "token")
    with pytest.raises(BadInput, match=message) as raised:
        catch_up(CatchUpOptions(data_dir=tmp_path, **options))
    assert "secret" not in raised.value.message


def test_listener_for_other_machines_needs_a_token_and_tls() -> None:
    with pytest.raises(ValidationError, match="token is required"):
        CatchUpSection(listen="127.0.0.1:1")
    with pytest.raises(ValidationError, match="needs tls_certificate"):
        CatchUpSection(token="env:TOKEN", listen="0.0.0.0:8096")
    assert CatchUpSection(token="env:TOKEN", listen="0.0.0.0:8096", allow_http=True).token
