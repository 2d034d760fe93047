"""How the files agent measures the primary's clock, by which it dates each version."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from itertools import permutations
from unittest.mock import AsyncMock, Mock

import pytest

from threefold.protect.files.storing.primary_link import measure_ahead

NOW = datetime(2026, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize("delays_ms", list(permutations([1, 40, 900])))
async def test_an_answer_that_is_read_late_does_not_count(delays_ms: tuple[int, ...]) -> None:
    link = Mock(now=AsyncMock(return_value=NOW + timedelta(seconds=5)))
    clock = Mock(now=Mock(side_effect=[NOW + timedelta(milliseconds=each) for each in delays_ms]))
    assert await measure_ahead(link, clock) == 4_999_000
