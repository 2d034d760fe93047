"""The CRM links to the plan's server only at an address that its users can reach."""

from __future__ import annotations

from pathlib import Path

import pytest

from threefold.settings.sections.sections import load_crm
from threefold_crm.wiring.crm_wiring import plan_url_of

_REMOTE_USERS = 'public_url = "https://crm.example.com"\n'
_CONTAINER = 'listen = "0.0.0.0:8080"\n'


@pytest.mark.parametrize(
    ("more", "url"),
    [
        ("", ""),
        ("[plan]\nbehind_proxy = true", ""),  # invalid, which must not stop the CRM
        ("[plan]", "http://127.0.0.1:8095"),
        (f"{_REMOTE_USERS}[plan]", ""),
        (f"{_CONTAINER}[plan]", ""),
        (f'{_CONTAINER}[plan]\npublic_url = "http://localhost:8095"', "http://localhost:8095"),
        (f'{_REMOTE_USERS}[plan]\npublic_url = "https://plan.example.com/"', "https://plan.example.com"),
        ('[plan]\nlisten = "0.0.0.0:8443"\ntls_certificate = "plan.pem"', ""),
    ],
)
def test_the_address_of_the_plan(tmp_path: Path, more: str, url: str) -> None:
    config = tmp_path / "threefold.toml"
    config.write_text(f'[crm]\ndsn = "dbname=crm"\n{more}\n')
    assert plan_url_of(load_crm(config)) == (url and f"{url}/open")
