"""`recover --only-if-lost` creates no second primary next to that of a switch."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.sites.recovery import CLOCK, KEYRING
from tests.support.storage.memory import MemoryStore
from threefold.features.failover.failover_wiring import lock_data_dir
from threefold.kernel.errors import Refused
from threefold.protect.components import journal_of
from threefold.protect.sites.switch_steps import StepKind
from threefold.recover.before.takeover_checks import refuse_during_switch
from threefold.settings.sections.sections import Site
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP
from threefold.storage.quorum.object_keys import FORMAT, epoch_key
from threefold.storage.quorum.store_status import Format


@pytest.fixture
def parts() -> Any:
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    for name, store in stores.items():
        store.objects |= {FORMAT: Format(1, KEYRING.key_id, name).encode(), epoch_key(1): b""}
    sites = [Site(name, "", "", None) for name in ("office", "cloud")]
    settings = SimpleNamespace(sites=lambda: sites, system=SimpleNamespace(after_switch=0))
    return SimpleNamespace(
        settings=settings, stores=stores, keyring=KEYRING, clock=CLOCK, membership=INITIAL_MEMBERSHIP
    )


@pytest.mark.parametrize("end", [StepKind.ABANDONED, StepKind.PROMOTING])
async def test_a_switch_prevents_a_recovery_until_its_promotion(parts: Any, tmp_path: Path, end: StepKind) -> None:
    """From the promotion on, the new site may be lost as well."""
    journal, into = journal_of(parts), tmp_path / "data"
    await refuse_during_switch(parts, into)
    switch = await journal.order(to="cloud", reason="a test")
    for step in (StepKind.FENCED, end):
        with pytest.raises(Refused, match="a switch to cloud is under way"):
            await refuse_during_switch(parts, into)
        switch = await journal.propose(switch, step)
    await refuse_during_switch(parts, into)


async def test_the_folder_of_a_running_agent_is_refused(parts: Any, tmp_path: Path) -> None:
    with lock_data_dir(tmp_path / "data"), pytest.raises(Refused, match="a site's agent uses"):
        await refuse_during_switch(parts, tmp_path / "data")
