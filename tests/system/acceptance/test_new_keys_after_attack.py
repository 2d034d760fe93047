"""After an attack, the recovered database goes on with new keys in new folders of the same stores."""

from __future__ import annotations

import shutil
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import asyncssh
import pytest

from tests.support.command_line import place
from tests.support.plain_output import unwrapped
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, Cluster, cluster
from tests.support.sites.lost_site import PASSPHRASE, Machine, machine, sheet_commands
from tests.support.storage.sftp_servers import openssh
from tests.support.storage.store_servers import keeping_minio
from threefold.postgres.server.process import Server
from threefold.protect.primary.active_site import slot_name

__all__ = ["place"]  # a fixture
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_passphrases")]
ADMIN = ("--admin", SUPERUSER)
VERIFIER = "SELECT rolpassword FROM pg_authid WHERE rolname = 'threefold'"


async def recover(here: Machine, folder: str, into: Cluster) -> str:
    where = ("--into", into.server.data_dir, "--port", str(into.server.port))
    process = here.start("recover", "--config", f"{folder}/threefold.toml", *where, "--start", "--production")
    assert await process.ended() == 0, process.output
    return unwrapped(process.output)


async def leave_old_traces(server: Cluster) -> None:
    """The old slot, commits that wait, and a rule by which the stolen password would go unnoticed."""
    rules = server.server.data_dir / "pg_hba.conf"
    rules.write_text(f"host all,replication threefold 127.0.0.1/32 trust\n{rules.read_text()}")
    await server.sql(f"SELECT pg_create_physical_replication_slot('{slot_name('shop')}', true)")
    await server.sql("ALTER SYSTEM SET synchronous_standby_names = 'FIRST 2 (threefold, threefold_files)'")
    await server.sql("SELECT pg_reload_conf()")


def another(primary: Cluster, data_dir: Path) -> Cluster:
    return replace(primary, server=Server(primary.server.binaries, data_dir, free_port()))


async def test_the_successor_protects_and_recovers_with_its_own_keys(place: Path) -> None:
    with openssh(keeps=True) as one, openssh(keeps=True) as two, keeping_minio() as minio:
        async with (
            cluster(18, settings={"fsync": "on"}, all_databases=True) as primary,
            machine(place, stores=0) as here,
        ):
            urls = [f"{each.url}/shop?host_key={each.host_key}" for each in (one, two)]
            urls.append(f"s3://crm-dr/threefold?endpoint={minio.config.endpoint}")
            stores = [word for url in urls for word in ("--store", url)]
            stolen = {"S1_KEY": one.key_file.read_text(), "S2_KEY": two.key_file.read_text()}
            stolen |= {"S3_KEY": minio.config.access_key_id, "S3_SECRET": minio.config.secret_access_key}
            stolen |= {"THREEFOLD_PASSPHRASE": PASSPHRASE}
            (uploads := place / "srv/uploads").mkdir(parents=True)
            dsn = f"host=127.0.0.1 port={primary.server.port} user={SUPERUSER} dbname=postgres"
            options = ["--database", dsn, "--name", "shop", "--files", uploads]
            await here.run("init", "old", *options, *stores, PGPASSWORD=PASSWORD, **stolen)
            async with here.up("old", *ADMIN) as up:
                await up.wait_for_output("version=1")
                (uploads / "before.pdf").write_text("before")
                await primary.sql("CREATE TABLE attachments AS SELECT 'before.pdf' AS path")
                stolen_verifier = await primary.sql(VERIFIER)
                primary.server.kill()
            shutil.rmtree(uploads)

            await here.run("init", "dr", "--from-stores", "--as-of", datetime.now(UTC).isoformat(), *stores, **stolen)
            successor = ("init", "dr2", "--after-attack", "dr")
            assert "no server was recovered" in (await here.run(*successor, code=3))["error"]
            recovered, again = another(primary, place / "data"), another(primary, place / "data2")
            try:
                assert "--after-attack" in await recover(here, "dr", recovered)
                config = place / "dr/threefold.toml"

                key = asyncssh.generate_private_key("ssh-ed25519")
                bucket = minio.add_key("successor")
                new = dict.fromkeys(("S1_KEY", "S2_KEY"), key.export_private_key().decode())
                new |= {"S3_KEY": bucket.access_key_id, "S3_SECRET": bucket.secret_access_key}
                refusal = await here.run(*successor, code=3, **new)
                assert "the old key still opens S1, S2 and S3" in refusal["error"]
                assert f"--key '{key.export_public_key().decode().strip()}'" in refusal["hint"]
                for server in (one, two):
                    authorized = server.home / "authorized_keys"
                    old_key = Path(f"{server.key_file}.pub").read_text()
                    authorized.write_text(authorized.read_text().replace(old_key, key.export_public_key().decode()))
                minio.revoke_key(minio.config)
                logged = len(one.log)  # an earlier command may have ended during its login at a third store
                made = await here.run(*successor, **new, THREEFOLD_PASSPHRASE=PASSPHRASE)
                # The stolen key was tried once. A connection that closes before it offers a key names no user.
                assert one.log[logged:].count("closed by authenticating user") == 1, one.log
                of_beacons, _ = made["warnings"]  # the other one is about the passwords
                assert "threefold/after-" in of_beacons

                await leave_old_traces(recovered)
                async with here.up("dr2", *ADMIN):
                    names = await recovered.sql("SHOW synchronous_standby_names")
                    assert names == [("FIRST 2 (threefold, threefold_files)",)]
                    assert await recovered.sql(VERIFIER) != stolen_verifier
                    (uploads / "after.pdf").write_text("after")
                    await recovered.sql("INSERT INTO attachments VALUES ('after.pdf')")
                    recovered.server.kill()
                shutil.rmtree(uploads)
                assert (await here.run("list", "--config", config))["snapshots"]

                init = sheet_commands((place / "dr2/recovery-sheet.html").read_text())[0]
                init = ["init", "dr3", *init[3:]]
                assert "passphrase" in (await here.run(*init, code=2, **new, THREEFOLD_PASSPHRASE=PASSPHRASE))["error"]
                await here.run(*init, **new, THREEFOLD_PASSPHRASE=made["passphrase"])
                await recover(here, "dr3", again)
                assert await again.sql("TABLE attachments") == [("before.pdf",), ("after.pdf",)]
                assert {each.name: each.read_text() for each in uploads.iterdir()} == {
                    "before.pdf": "before",
                    "after.pdf": "after",
                }
                assert (place / "dr3/keys/master.key").read_text() != (place / "dr/keys/master.key").read_text()
            finally:
                recovered.server.kill()
                again.server.kill()
