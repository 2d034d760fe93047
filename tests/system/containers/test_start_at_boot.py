"""A recovered production server on Debian with systemd: its unit, a reboot, and the package's own cluster."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support import ROOT
from tests.support.containers.images import new_machine_image
from tests.support.containers.machine import INSTALL, Debian, mounted_threefold
from tests.support.containers.network import network

pytestmark = [pytest.mark.extra, pytest.mark.podman]
UNIT, MAIN = "postgresql-shop.service", "/var/lib/postgresql/15/main"
_ENTER = "export PATH=/opt/own/.venv/bin:$PATH; cd /srv; "
_PROTECT = f"""
apt-get install -y postgresql-15; pg_ctlcluster 15 main stop || true
(export HOME=/opt/own; mkdir $HOME; {INSTALL})
pg_createcluster 15 old --port 5432 --locale C.UTF-8 --pgoption work_mem=7MB -- --no-sync
echo 'host all guest 10.1.2.3/32 reject' >> /etc/postgresql/15/old/pg_hba.conf; pg_ctlcluster 15 old start
install -d -o postgres /srv/space
runuser -u postgres -- psql -v ON_ERROR_STOP=1 -c "CREATE ROLE shop LOGIN PASSWORD 'x'" -c 'CREATE DATABASE shop' \\
    -c "CREATE TABLESPACE space LOCATION '/srv/space'" -c 'CREATE TABLE orders TABLESPACE space AS SELECT 42'
PGPASSWORD=x threefold init dr --database postgresql://shop@localhost/shop --max-wait forever
threefold up dr --admin postgres --service
pg_dropcluster --stop 15 old
"""
_STATE = """SELECT current_setting('work_mem'), (TABLE orders), datcollate,
(SELECT count(*) FROM pg_hba_file_rules WHERE address = '10.1.2.3') FROM pg_database WHERE datname = 'shop'"""
# Opens the preview of the console's recovery, and presses its button.
_PRESS = """threefold console --config dr/threefold.toml --link --json > links; python3 - <<'END'
import html, json, re, urllib.parse, urllib.request
url = json.load(open("links"))["operator_link"] + "/s/shop/actions/recover-application"
hidden = re.findall('type="hidden" name="(.*?)" value="(.*?)"', urllib.request.urlopen(url).read().decode())
form = {name: html.unescape(value) for name, value in hidden} | {"name": "shop"}
urllib.request.urlopen(url, urllib.parse.urlencode(form).encode())
END"""


class Host(Debian):
    def run(self, script: str) -> str:
        return self.root(_ENTER + script)

    def recover(self, into: str, *options: str) -> dict[str, Any]:
        command = f"threefold recover --config dr/threefold.toml --into '{into}' --start --json {' '.join(options)}"
        return json.loads(self.run(f"{command} || true").splitlines()[-1])

    def check_database(self, port: int = 5432) -> None:
        """It has the old server's setting, tablespace, locale and access rule."""
        assert (
            self.run(f'runuser -u postgres -- psql -h /run/postgresql -p {port} -Atc "{_STATE}"') == "7MB|42|C.UTF-8|1"
        )

    def check_runs(self, unit: str, folder: str) -> None:
        assert self.pid(unit) == int(self.run(f"head -1 '{folder}/postmaster.pid'"))
        self.check_database()

    def own_units(self) -> list[str]:
        return self.run("ls /etc/systemd/system | grep '^postgresql.*service$' || true").split()


@pytest.fixture
def host() -> Iterator[Host]:
    """A machine whose protected database is lost."""
    with mounted_threefold() as installation, network() as net:
        made = Host(net, installation, "host", new_machine_image())
        made.run(_PROTECT)
        yield made


def test_systemd_runs_the_recovered_server_now_and_after_a_reboot(host: Host) -> None:
    _pass_the_empty_cluster_and_a_unit_that_fails(host, "/srv/my shop")
    host.run("threefold up dr --admin postgres --service")
    host.reboot()
    host.check_runs(UNIT, "/srv/my shop")
    host.wait_for(_ENTER + "threefold status --config dr/threefold.toml --json | grep '\"protected\": true'")
    stopped = host.run(f"systemctl show --value --property After {UNIT}").split()
    assert {"threefold-protect@shop.service", "threefold-stores-S1@shop.service"} <= set(stopped)

    host.run(f"systemctl stop {UNIT}")
    done = host.recover("/srv/my shop", "--production", "--reuse")
    assert (done["boot"]["unit"], done["pid"], host.own_units()) == (UNIT, host.pid(UNIT), [UNIT])
    assert done["boot"]["text"].replace("shop", "crm") in (ROOT / "docs/howto/recover.md").read_text()
    host.run(f"systemctl stop {UNIT}; rm -r /srv/my*")
    _recover_into_debians_cluster(host)
    _recover_in_the_console(host)


def _pass_the_empty_cluster_and_a_unit_that_fails(host: Host, folder: str) -> None:
    host.run("pg_ctlcluster 15 main start")
    refusal = host.recover(folder, "--production")
    assert refusal["hint"].startswith("Debian's empty cluster 15/main has this port")
    host.run(f"test ! -e '{folder}'; {refusal['hint'].partition(':  ')[2]}")

    override = f"/etc/systemd/system/{UNIT}.d"
    host.run(f"mkdir {override}; printf '[Service]\\nExecStartPre=/bin/false\\n' > {override}/fail.conf")
    boot = host.recover(folder, "--production")["boot"]
    assert (boot["by"], boot["same_port"], host.own_units()) == (None, [], [])
    host.check_database()

    host.run(f"rm -r {override}; {boot['command']}")
    host.check_runs(UNIT, folder)
    pid = host.pid(UNIT)
    host.run(boot["command"])
    assert (host.pid(UNIT), host.own_units()) == (pid, [UNIT])


def _recover_into_debians_cluster(host: Host) -> None:
    """Its own settings in /etc are the package's defaults."""
    refusal = host.recover(MAIN, "--production")
    host.run(refusal["hint"].partition(":  ")[2])
    assert host.recover(MAIN, "--production")["boot"]["unit"] == "postgresql@15-main.service"
    host.check_runs("postgresql@15-main", MAIN)
    assert "online" in host.user("pg_lsclusters")
    host.run("systemctl is-enabled postgresql@15-main; threefold up dr --admin postgres --service")
    host.run("threefold snapshot --config dr/threefold.toml")
    assert host.recover("/srv/copy", "--isolated", "--port=5433")["boot"] is None
    host.check_database(5433)
    host.run("kill -INT $(head -1 /srv/copy/postmaster.pid); pg_ctlcluster 15 main stop")


def _recover_in_the_console(host: Host) -> None:
    folder = "/var/lib/recovered-by-threefold-root/shop"
    host.wait_for(_ENTER + _PRESS)  # the button appears when the DRaaS server has reported the loss
    host.wait_for("grep -q 'install-database' /srv/dr/console/jobs/shop/*/output*")
    pid = host.run(f"head -1 {folder}/postmaster.pid")
    host.run(f"systemctl restart threefold-console@shop; kill -0 {pid}")
    host.check_database()
    result = json.loads(host.run("tail -1 /srv/dr/console/jobs/shop/*/output*"))
    assert [each["unit"] for each in result["boot"]["same_port"]] == ["postgresql@15-main.service"]
    host.run(result["boot"]["command"])
    host.check_runs(UNIT, folder)
