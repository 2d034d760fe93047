from collections.abc import AsyncIterator

import pytest

from tests.support.crm.desk import Desk, fed_desk


@pytest.fixture
async def desk() -> AsyncIterator[Desk]:
    async with fed_desk() as made:
        yield made
