"""Completes commands, so that they work as typed in the reader's shell. Pure.

A command is written as root would type it in the folder of the settings: ``threefold check``. Another reader needs
``sudo threefold check --config /srv/dr/threefold.toml``. user_shell.py describes the reader.

The remedy of a finding has its commands as data (remedy.py), from which `spelled` builds them.

In the hints of errors and in other messages, `as_typed` has to search for them. It recognizes a command in backticks,
at the start of a line, after a colon, and after words such as "run" and "see". A name in a sentence stays as it is:
"`threefold up` is not running". So does text in quotes, such as a file's name.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

from threefold.kernel.output.remedy import Command, FreeText, ManualPage, Remedy, RunsAs, parts_of

# tests/cli/shared/test_hints.py compares these four with the command line's definition.
_TAKES_SETTINGS: Final = (
    "console|check|protect|guard|status|snapshot|prune|cost|sentinel|list|failover|failback|catch-up|standby|recover"
    "|verify|eject|alerts (?:test|set)|service install-database"
    "|(?:files|drill|upgrade|source|keys|store|crm|desk|plan|calls|records) [a-z][a-z-]+"
)
_TAKES_FOLDER: Final = "up|down"
_TAKES_SYSTEM: Final = "service (?:install|restart|uninstall)"
_TAKES_NEITHER: Final = "demo|init|(?:service|alerts|storage) [a-z][a-z-]+"
_SELECTS_SETTINGS: Final = frozenset({"--config", "-c", "--system", "--all", "--from-stores", "--help"})

_WORD: Final = r"""(?:\.\.\.|'[^'\n]*'|"[^"\n]*"|[^\s`'"();,.:#&|\[]|[,.:](?=[^\s)\[]))+"""
_QUOTED: Final = r"""(?<![^\s=(])(?:'[^'\n]*'|"[^"\n]*")+"""
_COMMAND: Final = (
    rf"(?<![\w/.-])threefold (?P<verb>{_TAKES_SETTINGS}|{_TAKES_FOLDER}|{_TAKES_SYSTEM}|{_TAKES_NEITHER})(?![\w-])"
    rf"(?P<rest>(?: (?!threefold ){_WORD})*)"
)
_INVITATION: Final = r"(?:^ *|[:;] |  |&& |\b(?:[Rr]un|[Ss]ee|[Uu]se|[Tt]ry|[Tt]hen|(?:[Ss]|[Rr]es)tart|with|or) )"
_BEFORE_COMMAND: Final = rf"(?:{_INVITATION}|[`(]|\[[a-z /]+\] ?|^ *(?:\d+\.|[-→]) )$"
_AFTER_COMMAND: Final = r"$|[`;)\n]|[,.:](?! --)|\[/| [ (&#|]"
# Text that is not for this shell: a line of a unit, of settings or of a Containerfile, and a command in a container
# or at an emergency desk's site.
_ELSEWHERE: Final = r"^Exec\w+=|^# |(?:pre_promote|at the site): +$|\bRUN |\b(?:docker|podman|kubectl) [^`;,]*$"
# Without arguments, these usually name a process or an earlier step.
_NAMES: Final = (
    r"up|init|protect|guard|standby|sentinel|recover|service install|(?:files|source) run|\w+ (?:serve|watch)"
)
_NEEDS_ROOT: Final = (
    r"systemctl (?:start|stop|restart|reload|enable|disable|edit|unmask|daemon-reload)\b(?! failed)|journalctl -"
    r"|(?:apt|apt-get|dnf|zypper) (?:install|update|remove)\b|chown |pg_(?:ctl|drop|create|upgrade)cluster [\d-]"
    r"|locale-gen\b|sysctl -w|loginctl |pg_conftool \d|/usr/share/postgresql-common/pgdg/"
)
_USES_FILES: Final = r"chmod [0-7ugoa]|mv [-/']|rm [-/']|mkdir [-/']|ls -l|kill -|head -1 "
_MANUAL: Final = r"(?<![\w/.-])docs(?=/(?:tutorial|howto|reference|explanation)/[\w/-]+\.md\b)"


@dataclass(frozen=True, slots=True)
class Shell:
    """What a reader has to add to a command. The defaults add nothing. All values are quoted for the shell."""

    program: str = "threefold"
    sudo: str = ""  # the prefix that gives access to Threefold's files, such as "sudo " or "sudo -u postgres "
    is_root: bool = True
    settings: str = ""  # the option that selects the settings, if a command would not find them
    folder: str = ""  # the same for the commands that take the folder
    system: str = ""  # the folder or the name, for the commands that always need one
    manual: str = "docs"  # the folder of the manual; not quoted


def spelled(remedy: str, shell: Shell) -> str:
    """Return a remedy as the reader with this shell has to type it. Its prose stays as it is."""
    return "".join(_spelled_part(each, shell) for each in parts_of(remedy))


def _spelled_part(part: str, shell: Shell) -> str:
    if isinstance(part, FreeText):
        return with_manual_in(shell.manual, as_typed(str(part), shell))
    if isinstance(part, ManualPage):
        return shell.manual + part.removeprefix("docs")
    if not isinstance(part, Command):
        return part
    prefixes = {RunsAs.OWNER: shell.sudo, RunsAs.ROOT: "" if shell.is_root else "sudo ", RunsAs.ANYONE: ""}
    if not part.verb:
        return prefixes[part.runs_as] + part
    before, after = _selection(part, shell)
    words = (shell.program, part.verb, before, shlex.join(part.arguments), after)
    return prefixes[part.runs_as] + " ".join(filter(None, words))


def _selection(command: Command, shell: Shell) -> tuple[str, str]:
    """Return the words that select the reader's system: those before the command's arguments, and those after."""
    if not _SELECTS_SETTINGS.isdisjoint(command.arguments):
        return "", ""
    lacks_argument = not command.arguments or command.arguments[0].startswith("-")
    if lacks_argument and re.fullmatch(_TAKES_FOLDER, command.verb):
        return shell.folder, ""
    if lacks_argument and re.fullmatch(_TAKES_SYSTEM, command.verb):
        return shell.system, ""
    if not re.fullmatch(_TAKES_SETTINGS, command.verb):
        return "", ""
    return (shell.settings, "") if "--" in command.arguments else ("", shell.settings)


def as_typed(text: str, shell: Shell) -> str:
    """Return ``text`` with each command completed for ``shell``. A second call changes nothing."""
    if isinstance(text, Command | Remedy):
        return spelled(text, shell)
    if shell == Shell(manual=shell.manual):
        return text
    text = re.sub(_COMMAND, partial(_completed, shell), text)
    text = re.sub(_USES_FILES, partial(_prefixed, shell.sudo), text)
    if shell.is_root:
        return text
    text = re.sub(_NEEDS_ROOT, partial(_prefixed, "sudo "), text)
    # The shell opens the file of a redirection before sudo runs.
    return re.sub(" >> /etc/", _appending, text)


def with_manual_in(folder: str, text: str) -> str:
    """Return ``text`` with its pages of the manual, such as docs/tutorial/recover.md, as paths in ``folder``."""
    return re.sub(_MANUAL, lambda found: found[0] if _is_quoted(found) else folder, text)


def commands_in(text: str) -> Iterator[str]:
    """Yield the commands of Threefold that ``text`` proposes. Without backticks, words of the sentence may follow."""
    return (found[0] for found in re.finditer(_COMMAND, text) if _is_proposed(found))


def _line_before(found: re.Match[str]) -> str:
    return found.string[: found.start()].rpartition("\n")[2]


def _is_quoted(found: re.Match[str]) -> bool:
    return any(each.start() < found.start() < each.end() for each in re.finditer(_QUOTED, found.string))


def _appending(found: re.Match[str]) -> str:
    return " | sudo tee -a /etc/" if "sudo " in _line_before(found) and not _is_quoted(found) else found[0]


def _begins_command(found: re.Match[str]) -> bool:
    before = _line_before(found)
    return bool(re.search(_BEFORE_COMMAND, before)) and not re.search(_ELSEWHERE, before) and not _is_quoted(found)


def _is_proposed(found: re.Match[str]) -> bool:
    """Decide whether the reader is meant to type this command, or the sentence only names it."""
    before = _line_before(found)
    if not _begins_command(found) or re.search(r"\b(?:of|by|that) `$", before):
        return False
    if found["rest"] or not before.endswith("`") or not re.fullmatch(_NAMES, found["verb"]):
        return True
    return bool(re.search(rf"{_INVITATION}(?<=\w )`$", before))


def _prefixed(prefix: str, found: re.Match[str]) -> str:
    return prefix + found[0] if _begins_command(found) else found[0]


def _completed(shell: Shell, found: re.Match[str]) -> str:
    verb, rest = found["verb"], found["rest"]
    options = re.sub(_QUOTED, "", rest)
    if not _is_proposed(found) or "--help" in options.split():
        return found[0]
    start = f"{shell.sudo}{shell.program} {verb}"
    if re.search(r" (?:--config|-c|--system|--all|--from-stores)(?![\w-])", options):
        return start + rest
    lacks_argument = not rest or rest.startswith(" -")
    for verbs, argument in ((_TAKES_FOLDER, shell.folder), (_TAKES_SYSTEM, shell.system)):
        if argument and lacks_argument and re.fullmatch(verbs, verb):
            return f"{start} {argument}{rest}"
    if not shell.settings or not re.fullmatch(_TAKES_SETTINGS, verb):
        return start + rest
    # A plain word may belong to the sentence. The place after the verb is right in any case.
    may_be_sentence = re.search(r" [a-z]+(?: |$)", options) and not _line_before(found).endswith("`")
    ends_here = re.match(_AFTER_COMMAND, found.string[found.end() :])
    if may_be_sentence or not ends_here or {"--", "\\"} & set(rest.split()):
        return f"{start} {shell.settings}{rest}"
    return f"{start}{rest} {shell.settings}"
