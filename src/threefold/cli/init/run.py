"""`threefold init`: creates a folder with settings, keys and the data folders of three storage servers."""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import Annotated

import typer
from rich.markup import escape

from threefold.assembly.bootstrap.keys import new_passphrase_from, passphrase_of_environment
from threefold.assembly.local.create import create_home, ports_with
from threefold.cli.shared.options import CURRENT_FOLDER, Json, Quiet
from threefold.cli.shared.output import Output


def init(
    folder: Annotated[Path, typer.Argument(help="A new or empty folder.", metavar="DIR")] = CURRENT_FOLDER,
    passphrase_file: Annotated[
        Path | None, typer.Option(help="Read the recovery passphrase from the first line of this file.", metavar="FILE")
    ] = None,
    port: Annotated[
        int | None,
        typer.Option(
            help="The CRM's port; the other servers get the next free ones. Without it: 8080, 5440, "
            "9101, 9201, 9301, 8090 and 8095, or the next free ones.",
            metavar="PORT",
        ),
    ] = None,
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Create a folder with threefold.toml, the keys, and the data folders of three local storage servers.

    A recovery passphrase is generated and shown once. To use your own, set --passphrase-file or THREEFOLD_PASSPHRASE.

    [bold]Example:[/] threefold init crm && threefold up crm
    """
    output = Output(as_json, quiet)
    own = new_passphrase_from(passphrase_file, output.warn) if passphrase_file else passphrase_of_environment()
    passphrase = own.text if own else os.environ.get("THREEFOLD_PASSPHRASE")  # an empty one is refused
    home = create_home(folder, passphrase=passphrase, ports=None if port is None else ports_with(port))
    facts = {
        "folder": home.folder,
        "config": home.folder / "threefold.toml",
        "primary_port": home.ports.primary,
        "stores": home.ports.stores,
        "crm_port": home.ports.crm,
        "records_port": home.ports.records,
        "plan_port": home.ports.plan,
    }
    name = escape(str(home.folder))
    human = [
        f"[bold]{name}[/] is ready:",
        "threefold.toml, keys, and the folders of three storage servers.",
        f"The CRM will be at http://localhost:{home.ports.crm}, PostgreSQL on port {home.ports.primary}.",
        "",
    ]
    if passphrase is None:
        facts["passphrase"] = home.passphrase
        human += [
            f"Recovery passphrase:  [bold]{home.passphrase}[/]",
            "",
            "Write it down and keep it [bold]elsewhere[/]: on paper or in a password manager,",
            "not on this machine. It is shown once. With it and any two storage servers, the",
            "CRM can be recovered on a new machine. Without it and without keys/master.key,",
            "what is stored cannot be read, neither by the provider nor by you.",
            "",
        ]
    human += [f"Next:  threefold up {escape(shlex.quote(str(folder)))}"]
    output.result(facts, *human)
