"""Says how the new machine is prepared: a host with systemd, or one with Docker Compose."""

from __future__ import annotations

import os
import re
import shlex
from typing import Final

from psycopg.conninfo import conninfo_to_dict

from threefold.kernel.installation import InstallationKind, how_to_get, in_image, install_command, installation_kind
from threefold.kernel.version import version
from threefold.recover.machine.needs import (
    ADD_REPOSITORY,
    MachineNeed,
    base_image,
    locale_name,
    locales_in_use,
    module_needs,
)
from threefold.recover.sheet.server_facts import ServerFacts
from threefold.settings.deployment_reader import ownership_of
from threefold.settings.sections.sections import Settings

IN_COMPOSE_HOWTO: Final = "With the file of docs/howto/docker-compose.md"
_SERVICE: Final = re.compile(r"(?!localhost$)[A-Za-z][\w-]*")
_PROCESSORS: Final = {"x86_64": "x86-64 (not ARM)", "aarch64": "ARM64"}
_APPLICATION_FIRST: Final = MachineNeed("The application, installed but stopped: its user must exist to own its files")
_FREE_PORT: Final = MachineNeed(
    "A free port 5432. Debian and Ubuntu would create an empty server on it, unless you first type",
    "apt-get install -y postgresql-common && "
    "echo create_main_cluster = false >> /etc/postgresql-common/createcluster.conf",
)
_OTHER_VERSIONS: Final = MachineNeed(f"If apt lacks that version, first add its repository: `{ADD_REPOSITORY}`")
_KEY_FILES: Final = MachineNeed(
    'Keys that are files: in the first command below, add `--volume "$PWD/FILE:/FILE"` after `run`, and answer `/FILE`'
)


def has_database_service(settings: Settings) -> bool:
    """Decide whether the database is another service of a compose file."""
    return in_image() and not ownership_of(settings).is_declared


def port_of(settings: Settings) -> str:
    """Return the port at which the application expects its database."""
    return _first_in_dsn(settings, "port") or "5432"


def host_of(settings: Settings) -> str:
    """Return the database's host, or "" for the default socket."""
    return _first_in_dsn(settings, "host")


def _first_in_dsn(settings: Settings, name: str) -> str:
    return str(conninfo_to_dict(settings.system.dsn).get(name) or "").partition(",")[0]


def database_service(settings: Settings) -> str:
    """Name the database's service in the compose file: its host name, or the usual "db" if the dsn has an address."""
    host = host_of(settings)
    return host if _SERVICE.fullmatch(host) else "db"


def compose_up(settings: Settings) -> str:
    """Return what takes the place of `threefold up` under Compose."""
    return f"docker compose up --detach {database_service(settings)} threefold threefold-guard"


def needs_of(settings: Settings, facts: ServerFacts) -> list[MachineNeed]:
    """List what the machine needs, in the order of the installation."""
    return _of_compose(settings, facts) if in_image() else _of_host(settings, facts)


def _of_host(settings: Settings, facts: ServerFacts) -> list[MachineNeed]:
    programs, *others = facts.needs
    needs = [_linux(), _threefold()]
    if port_of(settings) == "5432":
        needs.append(_FREE_PORT)
    needs += [programs, _OTHER_VERSIONS, *others]
    if settings.files:
        needs.append(_APPLICATION_FIRST)
    return needs


def _linux() -> MachineNeed:
    """Name this machine's processor, for which its package and the database's files were made."""
    machine = os.uname().machine
    what = f"Linux with systemd on {_PROCESSORS.get(machine, machine)}. These commands are for Debian and Ubuntu"
    return MachineNeed(what, "apt-get update")


def _threefold() -> MachineNeed:
    kind = installation_kind()
    source = f"Threefold. {how_to_get(kind, version())} In its folder"
    if kind is InstallationKind.PIP:
        return MachineNeed(f"{source}: `apt-get install -y python3-venv && {install_command(kind)}`")
    return MachineNeed(source, install_command(kind))


def _of_compose(settings: Settings, facts: ServerFacts) -> list[MachineNeed]:
    service = database_service(settings)
    needs = [
        MachineNeed("Docker Compose, the application's compose file and its .env. Start no service yet"),
        MachineNeed(
            f"Threefold's image. Keep a copy of the source of Threefold {version()} or newer away from this site. "
            f"In its folder: `{build_command(facts)}`"
        ),
    ]
    if modules := module_needs(facts.record, facts.major):
        names = "; ".join(each.what for each in modules)
        needs.append(MachineNeed(f"For drills, BASE must be an image of Debian 12 (bookworm) that also has {names}"))
    if has_database_service(settings):
        needs += [
            MachineNeed(f"For the database's service `{service}`, the image that it had: {facts.needs[0].what}"),
            _data_volume(service, facts),
            MachineNeed(f"In the service `threefold`: `--admin {facts.superuser}`, with its password in PGPASSWORD"),
        ]
    if any(store.kind.credential(key).is_file for store in settings.store for key in store.references):
        needs.append(_KEY_FILES)
    return needs


def _data_volume(service: str, facts: ServerFacts) -> MachineNeed:
    """With another mount point, the recovery would write beside the volume, and the database would start empty."""
    text = (
        f"In the service `threefold-recover`: the data volume of `{service}`, at exactly the same path. "
        f"The data folder is `{facts.folder_in_container}`"
    )
    return MachineNeed(text if facts.record.data_directory else f"{text}, unless `{service}` sets PGDATA")


def build_command(facts: ServerFacts) -> str:
    """Return the command that builds Threefold's image with the server's programs and locales."""
    words = ["docker", "build", "--file", "Containerfile"]
    if facts.major:
        words += ["--build-arg", f"BASE={base_image(facts.major)}"]
    used = map(locale_name, locales_in_use(facts.record))
    if locales := sorted(set(used) - {"C.UTF-8", "en_US.UTF-8"}):  # the image always has these
        words += ["--build-arg", f"LOCALES={' '.join(locales)}"]
    return shlex.join([*words, "--tag", "threefold", "."])
