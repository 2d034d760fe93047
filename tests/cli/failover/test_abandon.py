"""A switch can be abandoned on a machine without the key file."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from threefold.cli.failover.options import FailoverOptions
from threefold.cli.failover.run import failover
from threefold.kernel.errors import Unavailable


async def test_the_stores_are_opened_with_the_given_passphrase(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "passphrase"
    file.touch(mode=0o600)
    file.write_text("seven long words that open the key\n")
    open_parts = Mock(side_effect=Unavailable("no store answers"))
    monkeypatch.setattr("threefold.protect.components.open_parts", open_parts)
    with pytest.raises(Unavailable):
        await failover(
            FailoverOptions(abandon=True, passphrase_file=file, settings=Mock(store=(), path=lambda _: tmp_path))
        )
    assert open_parts.call_args.kwargs["opener"].text == "seven long words that open the key"
