"""docs/reference/crm-api.md: its example programs run, and it covers all record types."""

from __future__ import annotations

import asyncio
import re
import time
from typing import Any

from tests.support import ROOT
from tests.support.crm.api_world import api
from threefold.kernel.protocols.webhook_signature import sign
from threefold_crm.model.record_types import RECORD_TYPES

REFERENCE = ROOT / "docs/reference"
PAGE = (REFERENCE / "crm-api.md").read_text()
CLIENT = (REFERENCE / "crm_client.py").read_text()
USE, WEBHOOK = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)[-2:]


async def test_client_example_works(capsys: Any) -> None:
    async with api() as env:
        user = {"full_name": "Import", "email": "import@example.org", "role": "employee"}
        invitation = env._invited(**user)
        names: dict[str, Any] = {"origin": env.origin, "invitation": invitation}
        await asyncio.to_thread(exec, CLIENT + USE, names)
    assert names["changed"]["city"] == "Bonn"
    assert capsys.readouterr().out == "Acme Bonn\n"


def test_webhook_example_verifies_signatures() -> None:
    names: dict[str, Any] = {}
    exec(WEBHOOK, names)
    now, body = int(time.time()), b'{"kind":"queries"}'
    genuine = names["genuine"]
    assert genuine("whsec_x", sign("whsec_x", now, body), body)
    assert not genuine("whsec_y", sign("whsec_x", now, body), body)
    assert not genuine("whsec_x", sign("whsec_x", now, body), body + b" ")
    assert not genuine("whsec_x", sign("whsec_x", now - 400, body), body)


def test_reference_covers_all_record_types() -> None:
    for name in RECORD_TYPES:
        assert f"`{name}`" in PAGE, name
