"""The real Odoo on a machine in a container, with the unit, the user and the folders of Debian's package."""

from __future__ import annotations

import hashlib
import os
from contextlib import AbstractAsyncContextManager, suppress

import httpx

from tests.support.applications.odoo import PROGRAM, SLOW_S, Session, logged_in
from tests.support.applications.odoo_installation import odoo_python
from tests.support.containers.ledger import PASSWORD
from tests.support.containers.machine import Debian
from tests.support.containers.network import address_of
from tests.support.containers.podman import podman
from tests.support.waiting import Polls

DATABASE = "crm"
FILESTORE = f"/var/lib/odoo/.local/share/Odoo/filestore/{DATABASE}"
_PACKAGE = """
chmod +x /usr/bin/odoo; useradd --system --create-home --home-dir /var/lib/odoo odoo
install -d -o odoo -g odoo /var/log/odoo; mkdir /etc/odoo
echo '[options]' | install -o odoo -g odoo -m 640 /dev/stdin /etc/odoo/odoo.conf
"""
_SETTINGS = f"""
data_dir = /var/lib/odoo/.local/share/Odoo
db_host = 127.0.0.1
db_user = odoo
db_password = {PASSWORD}
http_interface = 0.0.0.0
max_cron_threads = 0
limit_time_real = 0
"""
_FIRST_INSTALLATION = f"""
pg_createcluster 15 main --locale C.UTF-8 --start -- --no-sync
cd /; runuser -u postgres -- psql -c "CREATE ROLE odoo LOGIN CREATEDB PASSWORD '{PASSWORD}'"
echo '{_SETTINGS}' >> /etc/odoo/odoo.conf
PGOPTIONS='-c synchronous_commit=off' runuser -u odoo -- \\
    odoo --config /etc/odoo/odoo.conf -d {DATABASE} -i crm --skip-auto-install --stop-after-init
"""


def odoo_mount() -> str:
    """Return the option that gives a container Odoo's files."""
    home = odoo_python().parents[2]
    return f"--volume={home}:{home}:ro"


class OdooService:
    """Installs Odoo on a machine that has `odoo_mount`, and leaves it stopped."""

    def __init__(self, machine: Debian) -> None:
        self._machine = machine
        self._url = f"http://{address_of(machine.name)}:8069"
        podman("exec", "--interactive", machine.name, "tee", "/usr/bin/odoo", text=f"#!{odoo_python()}{PROGRAM}")
        machine.root(f"{_PACKAGE}cp {odoo_python().parents[2]}/usr/lib/systemd/system/odoo.service /etc/systemd/system")

    def set_up(self) -> None:
        """Create PostgreSQL's cluster, Odoo's settings, and a database with the CRM."""
        self._machine.root(_FIRST_INSTALLATION)

    def start(self) -> None:
        self._machine.root("systemctl start odoo")
        self.wait_until_it_serves()

    def wait_until_it_serves(self) -> None:
        for _ in Polls("Odoo's server", SLOW_S, lambda: self._machine.root("tail /var/log/odoo/*"), every=1):
            with suppress(httpx.TransportError):
                if httpx.get(f"{self._url}/web/health", timeout=SLOW_S, trust_env=False).is_success:
                    return
            self._machine.root("systemctl is-active odoo || { journalctl --unit odoo; false; }")

    def session(self) -> AbstractAsyncContextManager[Session]:
        return logged_in(self._url, DATABASE)

    async def add_leads(self, title: str, size: int = 5000) -> dict[str, bytes]:
        """Save three leads with an attachment each, and return the attachments by the leads' names."""
        leads = {f"{title} {number}": os.urandom(size) for number in range(3)}
        async with self.session() as session:
            for name, content in leads.items():
                await session.add_lead(name, content)
        return leads

    async def leads(self) -> dict[str, bytes]:
        """Return the attachment of each lead, as Odoo delivers it. Odoo has to deliver its own files too."""
        async with self.session() as session:
            names = {each["id"]: each["name"] for each in await session.call("crm.lead", "search_read", [], ["name"])}
            stored = [["id", ">", 0], ["store_fname", "!=", False]]  # the id includes the attachments of fields
            shown = {}
            for each in await session.call("ir.attachment", "search_read", stored, ["res_model", "res_id", "checksum"]):
                content = (await session.client.get(f"/web/content/{each['id']}")).content
                assert hashlib.sha1(content).hexdigest() == each["checksum"], each
                if each["res_model"] == "crm.lead":
                    shown[names[each["res_id"]]] = content
        return shown
