"""A recovered server keeps TLS without the old certificate, and refuses the clients that the old one refused."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import psycopg
import pytest

from tests.support.postgres.cluster import PASSWORD, SUPERUSER, cluster
from tests.support.sites.recovery import read_file_log, recover_server, snapshot, three_stores
from tests.support.storage.sftp_servers import system_program
from threefold.postgres.server.process import chown_tree
from threefold.recover.plan.targets import Latest

pytestmark = [pytest.mark.postgres15, pytest.mark.slow]  # the wheel's PostgreSQL lacks TLS

_CERTIFICATES = """
set -e; umask 077; new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
$new -subj /CN=authority -keyout ca.pem -out ca.pem
for name in server good revoked; do $new -subj /CN=$name -CA ca.pem -CAkey ca.pem -keyout $name.pem -out $name.pem; done
printf '[ca]\\ndefault_ca=own\\n[own]\\ndatabase=index\\ndefault_md=sha256\\ndefault_crl_days=9\\n' >ca.conf
touch index
ca="openssl ca -config ca.conf -cert ca.pem -keyfile ca.pem"
$ca -revoke revoked.pem; mkdir lists; $ca -gencrl -out lists/ca.crl; openssl rehash lists
"""


@pytest.mark.parametrize(("setting", "path"), [("ssl_crl_file", "lists/ca.crl"), ("ssl_crl_dir", "lists")])
async def test_tls_stays_on_and_a_revoked_client_stays_out(tmp_path: Path, setting: str, path: str) -> None:
    system_program("openssl")
    subprocess.run(["/bin/sh", "-c", _CERTIFICATES], cwd=tmp_path, check=True, capture_output=True)
    stores = three_stores()
    async with cluster(15, settings={"wal_keep_size": "1GB"}) as primary:
        etc = shutil.copytree(tmp_path, primary.folder / "etc", symlinks=True)
        chown_tree(etc, primary.server.account)
        files = {"ssl_cert_file": "server.pem", "ssl_key_file": "server.pem", "ssl_ca_file": "ca.pem", setting: path}
        await primary.set(**{name: str(etc / file) for name, file in files.items()}, ssl="on")
        await snapshot(primary, stores)
        shutil.rmtree(etc)
        async with recover_server(stores, await read_file_log(primary), Latest(), major=15) as (done, _):
            assert done.server

            async def connect(client: str) -> None:
                pem = tmp_path / f"{client}.pem"
                login = f"host=127.0.0.1 port={done.server.port} user={SUPERUSER} password={PASSWORD} dbname=postgres"
                link = await psycopg.AsyncConnection.connect(f"{login} sslmode=require sslcert={pem} sslkey={pem}")
                await link.close()

            await connect("good")
            with pytest.raises(psycopg.OperationalError):
                await connect("revoked")
            copies = [file for file in (done.into / "threefold-tls").rglob("*") if file.is_file()]
            assert not any("PRIVATE KEY" in file.read_text() for file in copies)
