"""Lays out the recovery sheet as printable HTML, without scripts. Pure.

Each command is a ``<pre class="command">``, and each installation a ``<code class="install">``, so that a test can
follow the sheet as it is printed.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from html import escape
from typing import Final

from threefold.recover.machine.needs import MachineNeed
from threefold.storage.stores.keeping import ATTACK_PAGE

STYLE: Final = """
* { box-sizing: border-box; }
body { margin: 0 auto; max-width: 52rem; padding: 1.25rem 1rem; color: #1b2430; background: #fff;
  font: 1rem/1.35 system-ui, sans-serif; overflow-wrap: anywhere; }
h1 { margin: 0; font-size: 1.6rem; }
h2 { margin: 1.1rem 0 .35rem; border-bottom: 2px solid #17497d; color: #17497d; font-size: 1.1rem; }
p, ul, ol { margin: .3rem 0; }
ul, ol { padding-left: 1.3rem; }
ol > li { margin-bottom: .45rem; }
small, header p { color: #46515f; }
pre, code { font: .85em/1.4 "DejaVu Sans Mono", ui-monospace, monospace; font-variant-ligatures: none; }
pre { margin: .2rem 0; padding: .35rem .5rem; border: 1px solid #aab3be; white-space: pre-wrap; }
.lines code.install { display: block; white-space: pre-wrap; }
li, tr, section { break-inside: avoid; }
h2 { break-after: avoid; }
table { width: 100%; border-collapse: collapse; table-layout: fixed; }
th, td { padding: .3rem .5rem .3rem 0; text-align: left; vertical-align: bottom; }
th { font-size: .85rem; }
td.blank { height: 2.6rem; border-bottom: 1px solid #1b2430; }
@page { margin: 12mm; }
@media print { html { font-size: 8.5pt; } body { line-height: 1.25; max-width: none; padding: 0; } }
"""
_STEPS: Final = {
    "init": "Get the settings from the stores. It asks for each store's key, and for the passphrase. Two stores are "
    "enough: leave out one that is lost.",
    "recover": "Bring back the database and the files. This replaces the old server, which must stay off.",
    "up": "Protect it again. Then start the application.",
}
_HOLD: Final = " On each rented server, `sudo threefold-sftp hold USER` stops the expiry of what it keeps."
_AS_OF: Final = (
    " The first command shows the traces of the attack, and proposes a time: repeat it with `--as-of TIME`. "
    "The commands then lead to new keys."
)
_ONE_COMMAND: Final = (
    " Add `--attack` to the command with the recovery file: it leads to the last good state, and to new keys. Without "
    "the file, the first command of step 3 proposes a time for `--as-of`."
)
_UNHIDE: Final = " For locked objects, first type `threefold store unhide` with the same `--store` options."
_SERVE_DISKS: Final = (
    " For disks, run <code>threefold up dr --stores-only</code> in another terminal during the second command."
)
_DISK_IN_USE: Final = " For a disk that is in use, give the URL and the key of its storage server instead."
_INCOMPLETE: Final = (
    "<p><b>PostgreSQL could not be asked yet.</b> After the first <code>threefold up</code>, "
    "<code>threefold keys sheet</code> writes the complete sheet.</p>\n"
)
_OWN_DATABASE: Final = "Bring back the database, protect it again, and start the CRM."


@dataclass(frozen=True, slots=True)
class SheetStore:
    """A store as the recovery sheet lists it.

    ``access`` says what opens the store. With ``has_key``, the sheet has a line for where that is kept.
    """

    name: str
    address: str
    access: str
    has_key: bool


@dataclass(frozen=True, slots=True)
class SheetStep:
    """An instruction, and what to type for it."""

    text: str
    command: str


@dataclass(frozen=True, slots=True)
class Sheet:
    """The contents of a system's recovery sheet.

    ``files`` holds the name and the path of each set. ``postgresql`` is the major version, if it is known. ``release``
    has the steps that free waiting commits without Threefold. ``desk`` is the address of the emergency desk.
    ``attack`` says what the stores keep against the site's keys, and is empty if they were not asked. ``has_servers``
    says that a store is an SFTP server. ``file`` names the recovery file, where one command can take all steps.
    """

    system: str
    date: str
    stores: tuple[SheetStore, ...]
    files: tuple[tuple[str, str], ...]
    needs: tuple[MachineNeed, ...]
    commands: tuple[str, ...]
    has_locks: bool = False
    postgresql: int | None = None
    release: tuple[SheetStep, ...] = ()
    desk: str = ""
    attack: str = ""
    survives_attack: bool | None = None
    has_servers: bool = False
    file: str = ""


def title_of(system: str) -> str:
    return f"Recovery sheet: {escape(system)}"


def to_html(sheet: Sheet) -> str:
    title, has_disks = title_of(sheet.system), not all(store.has_key for store in sheet.stores)
    omit = ", and without <code>--desk</code>" if "--desk " in sheet.commands[0] else ""
    return f"""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<link rel="icon" href="data:,">
<title>{title}</title>
<style>{STYLE}</style>
</head>
<body>
<header><h1>{title}</h1>
<p>Threefold protects {_contents(sheet)} Print this sheet, and keep it away from the site. It has no secret.
Written on {sheet.date}.</p></header>
{"" if sheet.postgresql else _INCOMPLETE}{_desk(sheet)}{_with_file(sheet)}
<h2>1. Fetch the passphrase and the keys of two stores</h2>
<table>
<tr><th>What</th><th>Where it is kept, and who has it</th></tr>
<tr><td><b>The recovery passphrase</b><br><small>or two shares, if you have any</small></td><td class="blank"></td></tr>
{"".join(map(_store, sheet.stores))}</table>
{_disks_warning(sheet)}<h2>2. Prepare a machine, as root</h2>
<ul>
{"".join(map(_need, sheet.needs))}</ul>
<h2>3. Type these commands, as root (<code>sudo -i</code>)</h2>
<ol>
{"".join(map(_step, sheet.commands))}</ol>
<p>A command that fails says what to do, and can be repeated.
If the first command prints other steps, follow those.{_disks_step(sheet)}</p>
<section><h2>After an attack</h2>
<p>{_with_code(_after_attack(sheet))}</p></section>
<h2>To rehearse</h2>
<p>Type the first command with <code>drill run</code> instead of <code>init</code> and its folder{omit}. It recovers an
isolated copy from this sheet alone, and leaves production as it is.{_DISK_IN_USE if has_disks else ""}</p>
<section><h2>If the application hangs, and Threefold does not start</h2>
<ol>
{"".join(map(_release_step, sheet.release))}</ol>
<p>When Threefold works again, <code>threefold up</code> shows how to resume the protection.</p></section>
</body>
</html>
"""


def _contents(sheet: Sheet) -> str:
    files = ", ".join(f"{escape(name)} (<code>{escape(path)}</code>)" for name, path in sheet.files)
    server = f"this server of PostgreSQL {sheet.postgresql}" if sheet.postgresql else "this PostgreSQL server"
    return f"{server} and the files of {files}." if files else f"{server}."


def _after_attack(sheet: Sheet) -> str:
    text = f"{sheet.attack} " if sheet.attack else ""
    if sheet.survives_attack is False:
        text += f"To prepare the stores, see {ATTACK_PAGE}. "
    text += "Use the old server and its keys only for reading."
    if sheet.has_servers and sheet.survives_attack is not False:
        text += _HOLD
    return text + (_ONE_COMMAND if sheet.file else _AS_OF) + (_UNHIDE if sheet.has_locks else "")


def _desk(sheet: Sheet) -> str:
    if not sheet.desk:
        return ""
    return (
        f"<p><b>The emergency desk is at {escape(sheet.desk)}</b> and works without the site. Before the recovery, "
        "have a colleague open an incident there, move the calls and tell the customers.</p>\n"
    )


def _with_file(sheet: Sheet) -> str:
    if not sheet.file:
        return ""
    return (
        f"<h2>With the recovery file</h2>\n<table><tr><td>Install Threefold and the application on a new machine. Copy "
        f"<b>{escape(sheet.file)}</b> there, and type <code>sudo threefold recover</code>. It asks for the passphrase. "
        '<b>Steps 1 to 3 are needed only without that file.</b></td><td class="blank"><small>Where the file is '
        "kept:</small></td></tr></table>\n"
    )


def _store(store: SheetStore) -> str:
    what = f"<b>Store {escape(store.name)}</b>: {escape(store.address)}<br><small>{escape(store.access)}</small>"
    return f'<tr><td>{what}</td><td class="blank"></td></tr>\n'


def _disks_warning(sheet: Sheet) -> str:
    disks = [escape(store.name) for store in sheet.stores if not store.has_key]
    if not disks:
        return ""
    return f"<p><b>Can be lost with the machine: {', '.join(disks)}.</b> If a disk is left, give its new path.</p>\n"


def _disks_step(sheet: Sheet) -> str:
    """Say how stores that are disks are served during `recover`, unless `up --recover` does both."""
    has_disks = not all(store.has_key for store in sheet.stores)
    return _SERVE_DISKS if has_disks and not sheet.commands[-1].endswith("--recover") else ""


def _need(need: MachineNeed) -> str:
    command = f': <code class="install">{escape(need.command)}</code>' if need.command else ""
    item = '<li class="lines">' if "\n" in need.command else "<li>"
    return f"{item}{_with_code(need.what)}{command}</li>\n"


def _release_step(step: SheetStep) -> str:
    return f'<li>{_with_code(step.text)}\n<pre class="release">{escape(step.command, quote=False)}</pre></li>\n'


def _with_code(text: str) -> str:
    """Escape a text, and set what it has between backticks as code."""
    return re.sub(r"`([^`]+)`", r"<code>\1</code>", escape(text, quote=False))


def _step(command: str) -> str:
    text = (
        _OWN_DATABASE
        if command.endswith("--recover")
        else next(_STEPS[word] for word in command.split() if word in _STEPS)
    )
    return f'<li>{text}\n<pre class="command">{escape(command, quote=False)}</pre></li>\n'
