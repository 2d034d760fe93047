"""Follows docs/howto/docker-compose.md with Podman, from an Alpine database to its recovery on an empty machine."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.support import ROOT
from tests.support.containers.images import BASE, BUILD_OPTIONS, alpine_image, official_image, variant_image
from tests.support.containers.ledger import PASSWORD, ROWS_BY_INDEX, SORT_ORDER, TABLE, Ledger
from tests.support.containers.network import Network, address_of, network, wait_for_log
from tests.support.containers.podman import podman, require
from tests.support.containers.stores import Stores, key_answers
from tests.support.containers.typist import type_command
from tests.support.docs.guide import missing
from tests.support.docs.pages import Command, blocks, commands, commands_of_sheet
from tests.support.service.host import http_get
from tests.support.waiting import Polls

pytestmark = [pytest.mark.slow, pytest.mark.podman]
PAGE = "docs/howto/docker-compose.md"
APPLICATION_UID = 1000
_REINDEX = "the-databases-image"
_DOCKER = f"""#!/bin/sh
verb=$1; shift
[ $verb = compose ] && exec podman-compose "$@"
exec podman $verb {BUILD_OPTIONS} --build-arg=BUILD_BASE={BASE} "$@"
"""
_APPLICATION = {"user": str(APPLICATION_UID), "entrypoint": "python3 -m http.server --directory", "command": "/srv"}


class Reader:
    """Types the page's commands in the application's folder, with our images, stores and password."""

    def __init__(self, net: Network, stores: Stores) -> None:
        self.net, self.folder = net, net.folder / net.name  # the folder gives the project its name
        self.answers = {**key_answers(), "[Pp]assword": PASSWORD, "alerts": "", "Use it": "y", "'s site": "n"}
        images = {"postgres:17-alpine": alpine_image(), "postgres:17-bookworm": official_image()}
        ours = {each: f"{each.split()[0]} {variant_image()}" for each in ("--tag threefold", "image: threefold")}
        on_page = re.findall(r"--store (\S+)", commands(f"{PAGE}#protect")[0].text)
        buckets = dict(zip(on_page, stores.urls.values(), strict=True))
        self._words = {**images, **ours, **buckets, "change-me": PASSWORD}
        (net.folder / "docker").write_text(_DOCKER)
        (net.folder / "docker").chmod(0o755)

    def place_compose_file(self) -> None:
        """The application is a web server for its files."""
        (block,) = (each for each in blocks(PAGE) if each.language == "yaml")
        file = yaml.safe_load(self._ours(block.text))
        file["services"]["app"] |= {"image": variant_image(), **_APPLICATION}
        self.folder.mkdir()
        (self.folder / "store-key").touch()  # our stores are buckets, which need none
        (self.folder / "compose.yaml").write_text(yaml.safe_dump(file))

    def _ours(self, text: str) -> str:
        return re.sub("|".join(map(re.escape, self._words)), lambda found: self._words[found[0]], text)

    def type(self, text: str) -> tuple[int, str]:
        """podman-compose 1.0 prints Podman's exit code, and does not return it."""
        folder = ROOT if text.startswith("docker build") else self.folder
        path = f"{self.net.folder}:{os.environ['PATH']}"
        code, output = type_command(["sh", "-ec", self._ours(text)], self.answers, folder, PATH=path)
        return code or int(["0", *re.findall(r"^exit code: (\d+)", output, re.MULTILINE)][-1]), output

    def follow(self, section: str, but: str = "") -> str:
        """Run the commands of a section, without those of its subsection ``but``. Returns their output."""
        left_out = {each.line for each in commands(f"{PAGE}#{but}")} if but else set()
        return "".join(self._run(each) for each in commands(f"{PAGE}#{section}") if each.line not in left_out)

    def _run(self, command: Command) -> str:
        """Only `status` is repeated, until it says what the page shows."""
        for _ in Polls(f"the output of {command}", 600, every=2):
            code, output = self.type(command.text)
            if not (code or missing(command.output, output)):
                break
            assert command.text.endswith("status"), f"{command}\nshows {missing(command.output, output)}\n{output}"
        return output

    def container(self, service: str) -> str:
        return f"{self.net.name}_{service}_1"

    def uploads(self) -> Path:
        return Path(podman("volume", "inspect", "--format={{.Mountpoint}}", f"{self.net.name}_uploads"))


@pytest.fixture
def net() -> Iterator[Network]:
    require("podman-compose")
    with network() as made:
        yield made


def _start_application(reader: Reader) -> Ledger:
    reader.place_compose_file()
    reader.type("docker compose up --detach db app")
    wait_for_log(reader.container("db"), "ready to accept connections")
    os.chown(reader.uploads(), APPLICATION_UID, APPLICATION_UID)
    shop = Ledger("shop", (address_of(reader.container("db")), 5432), reader.uploads(), APPLICATION_UID, 0o600)
    shop.sql(TABLE)
    assert shop.sql(SORT_ORDER) == [("en_US.utf8", "B")]
    for _ in range(30):
        shop.order()
    return shop


def _lose_the_machine(reader: Reader, shop: Ledger, stores: Stores) -> None:
    containers = [name for name in reader.net.containers() if name != stores.container]
    with shop.uploading(then=lambda: podman("kill", "--", reader.container("db"), reader.container("threefold"))):
        stores.destroy(1)
    podman("rm", "--force", "--volumes", "--time=0", *containers)
    podman("volume", "rm", f"{reader.net.name}_db", f"{reader.net.name}_uploads")
    reader.folder.rename(reader.net.folder / "lost")


def _change_the_image(reader: Reader) -> None:
    """With Debian's image, the page's check must report the indexes, and its remedy must repair them."""
    podman("rm", "--force", reader.container("db"))
    file = reader.folder / "compose.yaml"
    file.write_text(file.read_text().replace(alpine_image(), official_image()))
    reader.type("docker compose up --detach db")
    wait_for_log(reader.container("db"), "ready to accept connections")
    (check,) = (each.text for each in commands(f"{PAGE}#recover") if "pg_amcheck" in each.text)
    assert "item order invariant violated" in reader.type(check)[1]
    reader.follow(_REINDEX)
    assert reader.type(check)[0] == 0


def _without_stores(command: str) -> list[str]:
    return command.partition("--store")[0].replace("\\", "").split()


def test_an_application_is_protected_and_comes_back_on_an_empty_machine(net: Network) -> None:
    stores = Stores(net, "shop", variant_image())
    reader = Reader(net, stores)
    reader.follow("build-the-image")
    shop = _start_application(reader)
    (passphrase,) = re.findall(r"Recovery passphrase: +(\S+)", reader.follow("protect"))
    on_sheet = commands_of_sheet((reader.folder / "dr/recovery-sheet.html").read_text())
    on_page = commands(f"{PAGE}#recover")[: len(on_sheet)]
    assert [_without_stores(each) for each in on_sheet] == [_without_stores(each.text) for each in on_page]
    _lose_the_machine(reader, shop, stores)

    reader.place_compose_file()
    reader.answers["[Pp]assphrase"] = passphrase
    reader.follow("recover", but=_REINDEX)
    shop.address, shop.files = (address_of(reader.container("db")), 5432), reader.uploads()
    shop.order()
    application = f"http://{address_of(reader.container('app'))}:8000/uploads"
    for _ in Polls("the application", every=1):
        if http_get(f"{application}/"):
            break
    shop.compare(shop.sql(ROWS_BY_INDEX)[0][0], lambda name: http_get(f"{application}/{name}"))
    assert shop.sql("SHOW synchronous_standby_names") == [("FIRST 2 (threefold, threefold_files)",)]
    _change_the_image(reader)
