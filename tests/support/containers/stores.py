"""Stores in containers: three storage servers, each with its own access key, or the tutorial's bucket."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

import httpx

from tests.support import conda
from tests.support.containers.images import systemd_image, threefold_image
from tests.support.containers.network import Network, address_of, log, wait_for_log
from tests.support.containers.podman import podman
from tests.support.docs.own_site import README_STORES
from tests.support.ports import free_port
from tests.support.storage.store_servers import KeepingMinio, tutorial_bucket
from tests.support.waiting import HANG_S, Polls
from threefold.storage.stores.open_store import StoreConfig

KEYS = {f"S{number}_{part}": f"{part}-of-the-store-{number}" for number in (1, 2, 3) for part in ("KEY", "SECRET")}
_SERVE = """
for n in 1 2 3; do
    THREEFOLD_STORAGE_ACCESS_KEY_ID=KEY-of-the-store-$n THREEFOLD_STORAGE_SECRET_ACCESS_KEY=SECRET-of-the-store-$n \\
        threefold storage serve --data /tmp/$n --bucket acme-dr --listen 0.0.0.0:910$n --allow-http &
    echo $! > /tmp/$n.pid
done
wait
"""


class Stores:
    """``urls``: for the option ``--store``, the address that stands for each of three buckets in the manual."""

    def __init__(self, net: Network, prefix: str = "crm", image: str = "", *more_options: str) -> None:
        self.container = f"{net.name}_stores"
        options = [f"--name={self.container}", f"--network={net.default}", "--entrypoint=sh"]
        podman("run", "--detach", *options, *more_options, image or threefold_image(), "-c", _SERVE)
        server = f"s3://acme-dr/{prefix}?allow_http=true&endpoint=http://{address_of(self.container)}"
        self.urls = {
            f"{scheme}://acme-dr/{prefix}": f"'{server}:910{number}&provider=p{number}'"
            for number, scheme in enumerate(("s3", "gs", "az"), 1)
        }
        for number in (1, 2, 3):
            wait_for_log(self.container, f"/tmp/{number} on")

    @property
    def for_readme(self) -> dict[str, str]:
        """The same addresses, in place of the README's stores."""
        return dict(zip(README_STORES, self.urls.values(), strict=True))

    def destroy(self, number: int) -> None:
        podman("exec", self.container, "sh", "-ec", f"kill -KILL $(cat /tmp/{number}.pid); rm -rf /tmp/{number}")


def keeping_bucket(net: Network) -> tuple[KeepingMinio, str]:
    """Start MinIO with the tutorial's bucket and key. Returns it as this machine reaches it, and its endpoint."""
    container, port = f"{net.name}_bucket", free_port()
    login = {"access_key_id": "provider", "secret_access_key": "the-login-to-the-provider"}
    administrator = StoreConfig(name="S3", url="s3://acme-dr/crm/crm", endpoint=f"http://127.0.0.1:{port}", **login)
    variables = {
        "BROWSER": "off",
        "UPDATE": "off",
        "ROOT_USER": "provider",
        "ROOT_PASSWORD": login["secret_access_key"],
    }
    options = [f"--name={container}", f"--network={net.default}", f"--publish=127.0.0.1:{port}:9000"]
    options += [f"--env=MINIO_{name}={value}" for name, value in variables.items()]
    options += [f"--volume={conda.installed(conda.MINIO)}:/minio:ro", f"--volume={net.volume('bucket')}:/data"]
    podman("run", "--detach", "--http-proxy=false", *options, systemd_image(), "/minio/minio", "server", "/data")
    for _ in Polls("MinIO's readiness", HANG_S, lambda: log(container)):
        with suppress(httpx.TransportError):
            if httpx.get(f"{administrator.endpoint}/minio/health/cluster", trust_env=False).is_success:
                break

    made = KeepingMinio(administrator, port, None, administrator, "acme-dr")
    made.s3().create_bucket(Bucket=made.bucket, ObjectLockEnabledForBucket=True)  # that turns versions on
    made.s3().put_bucket_lifecycle_configuration(Bucket=made.bucket, LifecycleConfiguration=tutorial_bucket()[0])
    return replace(made, config=made.add_key("site")), f"http://{address_of(container)}:9000"


def key_answers() -> dict[str, str]:
    """What a person types when `threefold init` asks for the stores' access keys."""
    questions = {"KEY": "access key id", "SECRET": "secret access key"}
    # The question follows the store's name, or is indented below its address.
    return {rf"({name[:2]}: |:910{name[1]}\n(  .*\n)?  ){questions[name[3:]]}": key for name, key in KEYS.items()}
