"""Parses TOML files of users, with error messages that give the line and a likely cause. Pure."""

from __future__ import annotations

import re
import tomllib
import unicodedata
from typing import Any, Final

from threefold.kernel.errors import BadInput
from threefold.kernel.parsing.text_file import plain_blanks

_MAX_DOTS: Final = 500  # tomllib's time and memory grow with the square of a key's depth
_AT: Final = re.compile(r" \(at (?:line (\d+), column (\d+)|end of document)\)")
_QUOTES: Final = re.compile("[\u2018-\u201f\u00ab\u00bb\u2039\u203a\u2032\u2033\uff02\uff07`\u00b4]")
_BACKSLASH: Final = re.compile(r'"[^"]*\\[^"]*"')
_CAPITAL_BOOLEAN: Final = re.compile(r"[\w\s.-]+=\s*(True|TRUE|False|FALSE)\s*")
_FORMATTED_NUMBER: Final = re.compile(r"[\w\s.-]+=\s*\d+(?:[,.' ]\d+)*[,' ]\d+(?:\.\d+)?\s*")


def parse_toml(text: str, name: str, *, hint: str = "") -> dict[str, Any]:
    """Parse the TOML text of the file ``name``.

    Raises BadInput with the line and the likely cause of an error. ``hint`` is used if the cause is unknown.
    """
    if any(line.count(".") > _MAX_DOTS for line in text.split("\n")):
        raise BadInput(f"{name} has a line with too many dots", hint="check the path: is this another file?")
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        found = _AT.search(str(error))
        lines = text.split("\n")
        # For an unfinished value, the parser reports column 1 of the next line. So check the previous line as well.
        at = [int(found[1]), int(found[1]) - 1] if found and found[1] else range(1, len(lines) + 1)
        for number in at:
            cause = _cause(lines[number - 1]) if 0 < number <= len(lines) else None
            if cause is not None:
                raise BadInput(f"{name} is not valid TOML: line {number} has {cause[0]}", hint=cause[1]) from None
        raise BadInput(f"{name} is not valid TOML: {error}", hint=hint) from None
    except ValueError:  # Python's limit for the digits of an integer
        raise BadInput(f"{name} has a number with too many digits", hint="write a smaller number") from None
    except RecursionError:
        raise BadInput(f"{name} has too many nested brackets", hint="check the path: is this another file?") from None


def _cause(line: str) -> tuple[str, str] | None:
    """Find a typical mistake in a line of TOML, such as a word processor's quotes or a Windows path.

    Returns the problem and its hint, or None if the line has no such mistake.
    """
    code = line.partition("#")[0]
    if quotes := _QUOTES.findall(code):
        return f"typographic quotes ({' '.join(dict.fromkeys(quotes))})", 'write straight quotes: "'
    if other := next((each for each in code if plain_blanks(each) != each), None):
        what = unicodedata.name(other, "an invisible character").lower()
        return f"an invisible character (U+{ord(other):04X}, {what})", "delete it, or write a plain blank"
    if _BACKSLASH.search(code):
        return "a backslash in double quotes", "write single quotes around the value: 'C:\\folder'"
    if boolean := _CAPITAL_BOOLEAN.fullmatch(code):
        return "a boolean with capitals", f"write {boolean[1].lower()}"
    if _FORMATTED_NUMBER.fullmatch(code):
        return "a number with a comma or with groups of digits", "write it like 1234.5"
    return None
