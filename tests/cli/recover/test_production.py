"""What `recover --production` says about lost commits, and about a server for which it installs no service."""

from __future__ import annotations

import shlex
import subprocess

import pytest

from tests.support.plain_output import unwrapped
from tests.support.sites.protect_process import site
from threefold.kernel.installation import systemd_runs
from threefold.kernel.output.user_shell import as_owner
from threefold.postgres.server.process import Server
from threefold.settings.sections.toml_tables import OFF

pytestmark = pytest.mark.slow


async def test_the_output_names_the_start_at_boot_and_a_server_that_admits_no_client() -> None:
    async with site() as here:
        await here.protect()
        old = here.primary.server
        (old.data_dir / "pg_hba.conf").write_text("local all all md5\nhostssl all all all md5\n")
        await here.done("snapshot")
        here.destroy_primary()
        here.servers.append(server := Server(old.binaries, here.home / "new", old.port))
        options = ["--into", server.data_dir, "--start", "--port", str(old.port), "--production"]
        closed = here.run("recover", *options, "--set=unix_socket_directories=")
        assert await closed.ended() == 0, closed.output
        assert "It admits no client: no rule in" in closed.output
        assert "accepts writes" not in closed.output
        assert "which the system can empty" in closed.output
        await server.stop()

        done = await here.done(
            "recover", *options, "--reuse", "--accept-loss", f"--set=unix_socket_directories={server.data_dir}"
        )
        assert (done["admits_no_client"], done["boot"]["by"]) == (None, None)
        command = shlex.split(done["boot"]["command"])
        assert done["next_steps"][0].endswith(f":  {done['boot']['command']}")
        if not systemd_runs():
            await server.stop()
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL, cwd="/", **server.account.popen())
            assert server.ready()

        unstarted = here.run("recover", "--into", here.home / "other", "--from", "S3", "--isolated")
        assert await unstarted.ended() == 0, unstarted.output
        assert f"To start it:  {as_owner(here.home / 'other')}/" in unstarted.output
        assert unstarted.output.count("only S3 was read") == 1

        shown = await here.done("service", "install-database", server.data_dir, "--dry-run")
        assert f"/postgres -D {server.data_dir}\n" in shown["text"]


async def test_a_managed_database_can_have_lost_commits_also_while_its_settings_are_switched_off() -> None:
    """`init --from-stores` switches [source] off until its passwords are given again."""
    async with site() as here:
        await here.protect()
        await here.done("snapshot")
        here.destroy_primary()
        here.config.write_text(f'{here.config.read_text()}\n{OFF}[source]\n{OFF}dsn = "host=managed.invalid"\n')
        recovery = here.run("recover", "--into", here.home / "new", "--production")
        assert await recovery.ended() == 0, recovery.output
        assert "may be missing: they did not wait for the stores, and the managed" in unwrapped(recovery.output)
