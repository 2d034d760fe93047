"""A clone of the README's system follows its page up to a take-over, and the replaced original then follows its own."""

from __future__ import annotations

import pytest

from tests.support.docs.guide import Guide
from tests.support.docs.own_site import README_STORES, application
from tests.support.docs.terminal import UP
from tests.support.ports import free_port
from tests.support.postgres.cluster import folder
from tests.support.waiting import until
from threefold.postgres.server.process import Server


@pytest.mark.slow
async def test_a_clone_takes_over_and_the_original_goes_back() -> None:
    async with application() as (here, shell, words):
        for url, store in zip(README_STORES, here.stores.values(), strict=True):
            words[url] = f"'s3://crm-dr/crm?endpoint=http://127.0.0.1:{store.port}'"
        words[" --service"] = ""
        readme = Guide("README.md", shell, words)
        readme.skip_to("threefold init")
        await readme.run()
        await readme.start(UP)

        async def status_says(name: str, text: str) -> None:
            async def says() -> bool:
                return text in (await shell.run(f"threefold status --config {name}/threefold.toml")).output

            await until(says, f"{text!r} in the status of {name}")

        original = here.primary.server
        clone = Server(original.binaries, folder("tf-clone-") / "data", free_port(), settings=original.settings)
        here.servers.append(clone)
        await original.stop("fast")
        await shell.run(f"cp -a {original.data_dir} {clone.data_dir}; cp -a dr clone; rm -r clone/run")
        await shell.run(f"sed -i 's/{original.port}/{clone.port}/' clone/threefold.toml")
        await original.start()
        await here.primary.sql("INSERT INTO documents VALUES ('after the clone')")
        await clone.start()
        boot = f"THREEFOLD_CONSOLE__LISTEN=127.0.0.1:{free_port()} threefold up clone"
        await shell.start(boot, "to make it production")

        staging = Guide("docs/howto/clone-for-staging.md", shell, {" dr": " clone"})
        await status_says("clone", "this database is an unprotected copy")
        await staging.run()
        assert "The wait is taken back" in await staging.run()
        await shell.start(boot, "to make it production")
        assert "This database is production" in await staging.run()
        await staging.rest()

        old = Guide("docs/howto/old-machine-is-back.md", shell, {})
        await status_says("dr", "this primary was replaced at")
        assert "This machine is retired" in await old.run()
        assert "it is retired" in await old.run()
        assert "The retirement is taken back" in await old.run()
        await old.start(UP)
        await status_says("clone", "this primary was replaced at")
        await old.rest()
        await shell.run("threefold down clone --release; threefold down dr --release")
