"""The cases that need a real past copy, through the whole command."""

from __future__ import annotations

import pytest
import pytest_asyncio

from tests.support.postgres.cluster import BOTH
from tests.support.undo.schema_cases import play, read_cases
from tests.support.undo.whole_command import protected_site

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=BOTH)
async def command(request):
    async with protected_site(request.param) as opened:
        yield opened


@pytest.mark.parametrize("case", read_cases("whole_command"), ids=lambda case: case.name)
async def test_case(command, case) -> None:
    await play(command, case)
