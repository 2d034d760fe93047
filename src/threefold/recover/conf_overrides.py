"""Edits ``postgresql.conf`` and ``postgresql.auto.conf`` of a restored data folder. Pure.

PostgreSQL uses the last value of a setting, and ``postgresql.auto.conf`` overrides ``postgresql.conf``. So changed
settings are appended to ``postgresql.auto.conf``. A recovered server has no synchronous standby, no primary and no
archive: it must not write to the old server's archive or log before it is protected under its own epoch.

Settings that refer to files outside the data folder cannot be overridden there. PostgreSQL evaluates ``data_directory``
before it reads ``postgresql.auto.conf``, so ``pg_ctl -D`` on the recovered folder would start the cluster at the old
path; and a missing ``include`` file prevents the start. Such lines are commented out in all files. So are the targets
of an earlier recovery, because an override of them would remain until a restart.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Final

from threefold.postgres.server.unlogged_sequences import REPAIR_COMMAND
from threefold.recover.postgresql_conf import conf_lines, parse

SEVERED: Final = {
    "synchronous_standby_names": "",
    "primary_conninfo": "",
    "primary_slot_name": "",
    "archive_mode": "off",
    "archive_command": "",
    "archive_library": "",
    "archive_cleanup_command": "",
    "recovery_end_command": "",
}
# A copy or an earlier moment gets a new random value, from which an application learns not to repeat its work.
BRANCH: Final = "threefold.branch"
PROMOTED: Final = "postgresql.auto.conf.promoted"
REPLAYING: Final = "threefold-replaying"
HISTORY_MARKS: Final = "threefold-history-marks"  # the comments that the new timeline's history file gets
_LAID_OVER: Final = "# Laid over by threefold recover:"
_STANDBYS: Final = "# Laid over by threefold standby:"
_STANDBYS_END: Final = "# Up to here."
_TAKEN_OUT: Final = "# Taken out by threefold recover: "
# guc-file.l: a setting a line, its name in any case, with or without =; a quote within quotes is doubled or escaped.
_EXTERNAL = re.compile(
    r"^[ \t]*(data_directory|hba_file|ident_file|external_pid_file|include|include_if_exists|include_dir"
    r"|recovery_target(?:_\w+)?)"
    r"(?:[ \t]*=[ \t]*|[ \t]+|(?='))(?:'((?:[^'\\\n]|''|\\.)*)'|([^\s#']+)).*$",
    re.MULTILINE | re.IGNORECASE,
)


def appended(auto_conf: str, settings: Mapping[str, str]) -> str:
    """Return the text of a settings file with ``settings`` at its end, and without their earlier lines.

    The lines are written as ALTER SYSTEM writes them.
    """
    before = without(auto_conf, settings).replace(f"{_LAID_OVER}\n", "").rstrip("\n")
    return f"{before}\n{_LAID_OVER}\n{conf_lines(settings)}".lstrip("\n")


def without(text: str, names: Collection[str]) -> str:
    """Return the text of a settings file without the lines that set one of ``names``."""
    if not names:
        return text
    any_of = "|".join(re.escape(name) for name in names)
    return re.sub(rf"^[ \t]*(?:{any_of})[ \t=].*\n?", "", text, flags=re.MULTILINE | re.IGNORECASE)


def while_replaying(restore_command: str, raised: Mapping[str, str]) -> dict[str, str]:
    """Return the settings that postgresql.auto.conf has only during the replay.

    The file's final version is stored next to it, as `PROMOTED`. PostgreSQL replaces the file at the end of the replay,
    by the recovery_end_command. Only the settings in ``raised`` need a restart afterwards, where the final version has
    lower values.

    The command also moves `HISTORY_MARKS` into the new timeline's history file, which is the last one by then, and
    repairs unlogged sequences.
    """
    append = f"cat {HISTORY_MARKS} >> $h && rm {HISTORY_MARKS}"
    mark = f"for h in pg_wal/*.history; do :; done; {append}; sync $h; "
    repair = REPAIR_COMMAND.replace("%", "%%")
    return {
        "restore_command": restore_command,
        "recovery_end_command": f"{mark}{repair}; mv -f {PROMOTED} postgresql.auto.conf; rm -f {REPLAYING}",
        "recovery_min_apply_delay": "0",
        "max_standby_archive_delay": "0",  # queries do not hold up the replay
        **raised,
    }


def with_standby(auto_conf: str, settings: Mapping[str, str]) -> str:
    """Return the text of postgresql.auto.conf with ``settings`` as the standby's overrides, instead of earlier ones."""
    before = without_standby(auto_conf).rstrip("\n")
    return f"{before}\n{_STANDBYS}\n{conf_lines(settings)}{_STANDBYS_END}\n".lstrip("\n")


def without_standby(auto_conf: str) -> str:
    """Return the text of postgresql.auto.conf without the block of overrides that a standby has added.

    ALTER SYSTEM removes the comments that delimit the block. The overrides then remain, and new ones take precedence.
    """
    before, begin, rest = auto_conf.partition(f"{_STANDBYS}\n")
    if not begin:
        return auto_conf
    _, end, after = rest.partition(f"{_STANDBYS_END}\n")
    return before + after if end else before


def of_standby(auto_conf: str) -> dict[str, str]:
    """Return the settings in the block of overrides that a standby has added to postgresql.auto.conf."""
    return dict(parse(auto_conf.partition(f"{_STANDBYS}\n")[2].partition(f"{_STANDBYS_END}\n")[0]))


@dataclass(frozen=True, slots=True)
class LocalizedFile:
    """A settings file that was adapted to this machine."""

    text: str
    removed: tuple[str, ...]  # the lines that were commented out
    includes: tuple[tuple[str, str], ...]  # the directive and the path of each include that remains


def comment_out_setting(text: str, name: str, value: str | None = None) -> tuple[str, tuple[str, ...]]:
    """Turn the lines for the setting ``name`` into comments; return the file's new text, and those lines.

    With ``value``, only lines with that value are changed.
    """
    found: list[str] = []

    def comment(line: re.Match[str]) -> str:
        """Return a matched line as a comment and remember it, unless it has another value than the wanted one."""
        if value is not None and value not in dict(parse(line[0])).values():
            return line[0]
        found.append(line[0].strip())
        return f"{_TAKEN_OUT}{line[0].strip()}"

    pattern = re.compile(rf"^[ \t]*{re.escape(name)}[ \t='].*$", re.MULTILINE | re.IGNORECASE)
    return pattern.sub(comment, text), tuple(found)


def localized(text: str, is_here: Callable[[str], bool]) -> LocalizedFile:
    """Comment out the lines of a settings file that refer to the primary's machine, or set a recovery target.

    Examples are data_directory, hba_file and includes. An include remains if ``is_here`` is true for its path.
    """
    removed: list[str] = []
    includes: list[tuple[str, str]] = []

    def comment_out(line: re.Match[str]) -> str:
        """Return a matched line as a comment and remember it, unless it includes a file that exists here."""
        name = line[1].lower()
        path = line[3] or (line[2] or "").replace("''", "'")
        if name.startswith("include") and is_here(path):
            includes.append((name, path))
            return line[0]
        removed.append(line[0].strip())
        return f"{_TAKEN_OUT}{line[0].strip()}"

    return LocalizedFile(_EXTERNAL.sub(comment_out, text), tuple(removed), tuple(includes))
