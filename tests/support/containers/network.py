"""A network of containers with an application's PostgreSQL."""

from __future__ import annotations

import json
import secrets
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import ip_network
from pathlib import Path
from typing import Any

from tests.support.containers.images import official_image, threefold_image
from tests.support.containers.ledger import PASSWORD, TABLE, Ledger
from tests.support.containers.podman import attempt, podman
from tests.support.ports import free_port
from tests.support.waiting import Polls

DATABASE = "postgresql://postgres@db/shop"
APPLICATION_UID = 33
_IN_IMAGE = "/opt/postgresql/bin"
_DATA = "/var/lib/postgresql/data"
# The steps of the official image: no access for replication from other hosts.
_START = f"""
chown -R nobody {_DATA}; chmod 700 {_DATA}
run="setpriv --reuid nobody --regid nogroup --clear-groups"
if [ ! -e {_DATA}/PG_VERSION ]; then
    echo {PASSWORD} > /tmp/password
    $run $0/initdb -D {_DATA} -U postgres --pwfile /tmp/password --locale en_US.utf8 --no-sync
    echo 'host all all all scram-sha-256' >> {_DATA}/pg_hba.conf
    printf "listen_addresses = '*'\\nunix_socket_directories = '/tmp'\\n" >> {_DATA}/postgresql.conf
fi
exec $run $0/postgres -D {_DATA}
"""


class Network:
    """The names of its containers and volumes begin with ``name``."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.name = folder, f"tf{secrets.token_hex(4)}"
        self.default = f"{self.name}_default"  # as Compose names it
        self._lasting_addresses = 0

    def lasting_address(self) -> list[str]:
        """Return the options with which a container keeps its addresses over a restart, as a server does."""
        subnet = json.loads(podman("network", "inspect", self.default))[0]["subnets"][0]["subnet"]
        self._lasting_addresses += 1
        number = self._lasting_addresses
        return [f"--ip={ip_network(subnet)[-1 - number]}", f"--mac-address=02:00:00:00:00:{number:02x}"]

    def containers(self) -> list[str]:
        return podman("ps", "--all", "--format={{.Names}}", f"--filter=name=^{self.name}").split()

    def volume(self, name: str) -> Path:
        podman("volume", "create", f"{self.name}_{name}")
        return Path(podman("volume", "inspect", "--format={{.Mountpoint}}", f"{self.name}_{name}"))


@contextmanager
def network() -> Iterator[Network]:
    made = Network(Path(tempfile.mkdtemp(prefix="tf-containers-", dir="/var/tmp")))
    podman("network", "create", made.default)
    try:
        yield made
    finally:
        for name in made.containers():
            print(f"--- {name}\n{log(name)[-6000:]}")
            attempt("rm", "--force", "--volumes", "--time=0", name)
        for name in podman("volume", "ls", "--quiet").split():
            if name.startswith(made.name):
                attempt("volume", "rm", name)
        attempt("network", "rm", made.default)
        shutil.rmtree(made.folder)


def log(container: str) -> str:
    done = attempt("logs", container)
    return done.stdout + done.stderr


def inspect(container: str) -> dict[str, Any]:
    return json.loads(podman("container", "inspect", container))[0]


def address_of(container: str) -> str:
    (place,) = inspect(container)["NetworkSettings"]["Networks"].values()
    return place["IPAddress"]


def wait_for_log(container: str, text: str) -> None:
    for _ in Polls(f"{text!r} from {container}", 600, lambda: log(container), every=1):
        running = inspect(container)["State"]["Running"]
        if text in log(container):
            return
        assert running, log(container)


class Shop(Ledger):
    """An application: the container `db` with its volume, and a volume of files that its rows name."""

    def __init__(self, net: Network, major: int) -> None:
        self._net, self._major, self._port = net, major, free_port()
        self._container = f"{net.name}_db"
        super().__init__("shop", ("127.0.0.1", self._port), net.volume("files"), APPLICATION_UID)
        self.start(net.volume("data"))
        self.sql("CREATE DATABASE shop", database="postgres")
        self.sql(TABLE)
        self.order()

    def start(self, data: Path) -> None:
        in_image = self._major == 18
        image = threefold_image() if in_image else official_image()
        place = [f"--network={self._net.default}", "--network-alias=db", f"--publish=127.0.0.1:{self._port}:5432"]
        options = [f"--name={self._container}", f"--volume={data}:{_DATA}", "--user=root", "--entrypoint=sh"]
        programs = _IN_IMAGE if in_image else f"/usr/lib/postgresql/{self._major}/bin"
        podman("run", "--detach", *place, *options, image, "-ec", _START, programs)
        wait_for_log(self._container, "ready to accept connections")

    @contextmanager
    def ordering_until_destroyed(self) -> Iterator[None]:
        """At the end of the block, the container and both volumes are destroyed while commits go on."""
        with self.uploading(then=lambda: podman("kill", self._container)):
            yield
        podman("rm", "--force", "--volumes", self._container)
        podman("volume", "rm", f"{self._net.name}_data", f"{self._net.name}_files")
        assert not self.files.exists()

    def check(self, files: Path) -> None:
        self.compare(dict(self.sql("TABLE orders")), lambda name: (files / name).read_text())
