"""Reads the code blocks, commands and code spans of the documentation, with the line where each is written.

Each code block names its language: ``sh`` has commands, ``console`` has commands after ``$ `` with their output.
A page's name may end in ``#anchor``, which selects that section.
"""

from __future__ import annotations

import html
import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from markdown_it import MarkdownIt

from tests.support import ROOT

_FENCE = re.compile(r" *```.*")
_SPAN = re.compile(r"(?<!`)`([^`]+)`(?!`)")
_SEPARATORS = re.compile(r"[;&|()]+")
_ASSIGNMENT = re.compile(r"[A-Za-z_][A-Za-z0-9_]*=")


@dataclass(frozen=True)
class Written:
    """A piece of a page."""

    page: str
    line: int
    text: str

    def __str__(self) -> str:
        return f"{self.page}:{self.line}: {self.text}"


@dataclass(frozen=True)
class Block(Written):
    language: str


@dataclass(frozen=True)
class Command(Written):
    output: tuple[str, ...] = ()  # as the page shows it


def guides() -> list[str]:
    """The pages whose commands are run."""
    folders = ("docs/tutorial", "docs/howto")
    return ["README.md", *sorted(_name(path) for each in folders for path in (ROOT / each).rglob("*.md"))]


def every_page() -> list[str]:
    """The manual, and the pages for contributors at the root, beside the tests and beside the benchmarks."""
    below = [path for folder in ("docs", "tests", "bench") for path in (ROOT / folder).rglob("*.md")]
    return sorted(_name(path) for path in [*ROOT.glob("*.md"), *below])


def _name(path: Path) -> str:
    return str(path.relative_to(ROOT))


def blocks(page: str, text: str | None = None) -> list[Block]:
    """The code blocks; one that is only indented has no language. ``text``: instead of the page's content."""
    tokens = MarkdownIt().parse(_read(page, text))
    fences = [Block(page, token.map[0] + 2, token.content, token.info) for token in tokens if token.type == "fence"]
    indented = [Block(page, token.map[0] + 1, token.content, "") for token in tokens if token.type == "code_block"]
    return [*fences, *indented]


def commands(page: str, text: str | None = None) -> list[Command]:
    """The shell commands, in the page's order. A command can have several lines."""
    return [command for block in blocks(page, text) for command in commands_of(block)]


def commands_of(block: Block) -> Iterator[Command]:
    lines = list(enumerate(block.text.splitlines(), start=block.line))
    while lines:
        first, line = lines.pop(0)
        if block.language == "console":
            while line.endswith("\\") and lines:
                line += "\n" + lines.pop(0)[1]
            output = []
            while lines and not lines[0][1].lstrip().startswith("$ "):
                output.append(lines.pop(0)[1].strip())
            yield Command(block.page, first, line.strip().removeprefix("$ "), tuple(output))
        elif block.language == "sh" and line.strip() and not line.lstrip().startswith("#"):
            while _continues(line) and lines:
                line += "\n" + lines.pop(0)[1]
            yield Command(block.page, first, line.strip())


def commands_of_sheet(page: str) -> list[str]:
    """The commands on a recovery sheet, in its order: first those that install what the machine needs."""
    found = re.findall(r'<(?:code class="install"|pre class="command")>(.*?)</(?:code|pre)>', page, re.DOTALL)
    return [html.unescape(each) for each in found]


def _continues(text: str) -> bool:
    try:
        words = shlex.split(text, comments=True)
    except ValueError:  # an open quotation, or a backslash at the end
        return True
    return bool(words) and words[-1] == "|"


def spans(page: str, text: str | None = None) -> Iterator[Written]:
    """The code in running text and tables."""
    inside, kept = False, []
    for line in _read(page, text).split("\n"):
        fence = _FENCE.fullmatch(line) is not None
        kept.append("" if inside or fence else line)
        inside ^= fence
    prose = "\n".join(kept)
    for match in _SPAN.finditer(prose):
        code = " ".join(match[1].replace("\\|", "|").split())
        yield Written(page, prose.count("\n", 0, match.start()) + 1, code)


def table_rows(page: str, *columns: str) -> Iterator[list[str]]:
    """The cells of each row of the tables whose first columns have these titles."""
    for table in re.findall(r"(?:^\|.*\n)+", _read(page, None), re.MULTILINE):
        titles, _, *rows = ([cell.strip() for cell in re.split(r"(?<!\\)\|", row)[1:-1]] for row in table.splitlines())
        if tuple(titles[: len(columns)]) == columns:
            yield from rows


def code_in(cell: str) -> list[str]:
    return _SPAN.findall(cell)


def programs(command: str) -> Iterator[list[str]]:
    """The words of each program that a shell command starts, without assignments before it."""
    words: list[str] = []
    lexer = shlex.shlex(command.replace("\\\n", " "), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    for word in [*lexer, ";"]:
        if _SEPARATORS.fullmatch(word):
            if words:
                yield words
            words = []
        elif words or not _ASSIGNMENT.match(word):
            words.append(word)


def _read(page: str, text: str | None) -> str:
    file, _, anchor = page.partition("#")
    text = (ROOT / file).read_text() if text is None else text
    return _section(text, anchor) if anchor else text


def _section(text: str, anchor: str) -> str:
    """The section with its subsections. Empty lines replace what precedes it, so that line numbers stay."""
    lines = text.splitlines(keepends=True)
    headings = [(token.map[0], token.tag) for token in MarkdownIt().parse(text) if token.type == "heading_open"]
    for start, level in headings:
        if re.sub(r"[^\w -]", "", lines[start].lower()).strip().replace(" ", "-") == anchor:
            end = next((line for line, other in headings if line > start and other <= level), len(lines))
            return "\n" * start + "".join(lines[start:end])
    raise AssertionError(f"section #{anchor} not found")
