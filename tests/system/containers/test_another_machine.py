"""An application comes back on a machine that shares only the stores with the lost one, by the recovery sheet."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from tests.support.containers.images import WITHOUT_VERSIONS, new_machine_image, old_machine_image
from tests.support.containers.ledger import PASSWORD, ROWS_BY_INDEX, SORT_ORDER, TABLE, Ledger
from tests.support.containers.machine import INSTALL, Debian, mounted_threefold, readme_with_pip
from tests.support.containers.network import Network, address_of, network
from tests.support.containers.podman import podman
from tests.support.containers.stores import KEYS, Stores, key_answers
from tests.support.docs.pages import commands_of_sheet
from tests.support.service.host import http_get

pytestmark = [pytest.mark.slow, pytest.mark.podman]
OLD_UID, NEW_UID = 1501, 1502  # of the application's user
_OLD_APPLICATION = f"""
useradd --uid {OLD_UID} crm; chown crm: /srv/uploads
pg_createcluster 15 main --locale en_US.utf8 --pgoption listen_addresses='*' -- --no-sync
echo 'host all all all scram-sha-256' >> /etc/postgresql/15/main/pg_hba.conf; pg_ctlcluster 15 main start
cd /; runuser -u postgres -- psql -v ON_ERROR_STOP=1 -c "ALTER ROLE postgres PASSWORD '{PASSWORD}'" \\
    -c "CREATE ROLE crm LOGIN PASSWORD '{PASSWORD}'" -c 'CREATE DATABASE crm OWNER crm' -c '{WITHOUT_VERSIONS}'
"""
# The application is a web server for its files. Its old number belongs to another user here.
_NEW_APPLICATION = f"""
useradd --uid {OLD_UID} stranger; useradd --uid {NEW_UID} crm
printf '[Service]\\nUser=crm\\nExecStart=python3 -m http.server -d /srv/uploads\\n' > /etc/systemd/system/crm.service
systemctl add-wants multi-user.target crm
"""


@pytest.fixture
def place() -> Iterator[tuple[Network, str]]:
    with mounted_threefold() as installation, network() as net:
        yield net, installation


def _protect_and_destroy(net: Network, installation: str, stores: Stores) -> tuple[Ledger, str, str]:
    """Follow the README, and lose the machine and a store under load. Returns the ledger, sheet and passphrase."""
    files = net.volume("uploads")
    old = Debian(net, installation, "old", old_machine_image(), f"--volume={files}:/srv/uploads")
    old.root(_OLD_APPLICATION)
    crm = Ledger("crm", (address_of(old.name), 5432), files, OLD_UID, 0o600)
    crm.sql(f"{TABLE}; ALTER TABLE orders OWNER TO crm")
    assert crm.sql(SORT_ORDER) == [("en_US.utf8", "B")]
    for _ in range(30):
        crm.order()
    script = "\n".join(readme_with_pip()[:3])
    script = re.sub("|".join(stores.for_readme), lambda found: stores.for_readme[found[0]], script)
    print(output := old.user(script, KEYS))
    old.wait_until_protected()
    sheet = old.user("cat dr/recovery-sheet.html")
    with crm.uploading(then=lambda: podman("kill", old.name)):
        crm.progress()
        stores.destroy(1)
    podman("rm", old.name)
    podman("volume", "rm", f"{net.name}_uploads")
    return crm, sheet, re.findall(r"Recovery passphrase: +(\S+)", output)[0]


def test_the_sheet_brings_the_application_back_on_another_machine(place: tuple[Network, str]) -> None:
    net, installation = place
    crm, sheet, passphrase = _protect_and_destroy(net, installation, Stores(net))

    new = Debian(net, installation, "new", new_machine_image())
    new.root(_NEW_APPLICATION)
    assert "en_US" not in new.root("locale -a")
    answers = {**key_answers(), "[Pp]assphrase": passphrase, "[Pp]assword": PASSWORD, r"(?i)\[y/n\]": "y"}
    for command in (INSTALL, *commands_of_sheet(sheet)):
        new.type(command, answers)
    new.reboot()
    new.wait_for(
        "/root/.venv/bin/threefold status --config /root/dr/threefold.toml --json | grep '\"protected\": true'"
    )

    crm.address = (address_of(new.name), 5432)
    assert crm.sql(SORT_ORDER) == [("en_US.utf8", "a")]
    crm.compare(crm.sql(ROWS_BY_INDEX)[0][0], lambda name: http_get(f"http://{crm.address[0]}:8000/{name}"))
    new.root("runuser -l postgres -c '/usr/lib/postgresql/15/bin/pg_amcheck --install-missing --heapallindexed crm'")
    assert crm.sql("SHOW synchronous_standby_names") == [("FIRST 2 (threefold, threefold_files)",)]
