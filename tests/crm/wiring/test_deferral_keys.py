"""A CRM that defers writes encrypts them with a new master key, without a restart."""

from __future__ import annotations

from tests.support.sites.protect_process import MASTER, site, until
from threefold.kernel.crypto import keyfile
from threefold.kernel.crypto.keys import Keyring
from threefold_crm.wiring.deferral import DeferralStores


async def test_the_stores_are_opened_again_with_the_new_key() -> None:
    async with site() as here:
        stores = DeferralStores(here.parts)
        await stores.open()
        try:
            new = Keyring(MASTER, b"n" * 32)
            (here.home / "master.key").write_text(keyfile.encode(new))
            await until(lambda: stores.parts is not None and stores.parts.keyring.key_id == new.key_id, "the new key")
        finally:
            await stores.close()
        assert stores.parts is None
