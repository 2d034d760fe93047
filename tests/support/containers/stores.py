"""Three storage servers in a container of their own, each with its own access key."""

from __future__ import annotations

from tests.support.containers.images import threefold_image
from tests.support.containers.network import Network, address_of, wait_for_log
from tests.support.containers.podman import podman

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
    """``urls``: for the option ``--store``, the address that stands for each of the manual's three."""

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

    def destroy(self, number: int) -> None:
        podman("exec", self.container, "sh", "-ec", f"kill -KILL $(cat /tmp/{number}.pid); rm -rf /tmp/{number}")


def key_answers() -> dict[str, str]:
    """What a person types when `threefold init` asks for the stores' access keys."""
    questions = {"KEY": "access key id", "SECRET": "secret access key"}
    # The question follows the store's name, or is indented below its address.
    return {rf"({name[:2]}: |:910{name[1]}\n(  .*\n)?  ){questions[name[3:]]}": key for name, key in KEYS.items()}
