"""Builds the site in build/site: python -m tools.manual PATH_OF_ZENSICAL."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import tomlkit
from tools.manual import pages

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
_COLOUR = re.compile(r"\x1b\[[\d;]*m")
_BLOCK = re.compile(r"<(li|pre|tr|h[1-6])[ >]")
_REMOTE = re.compile(r'<(?:script|link|img|iframe)\b[^>]*\b(?:src|href)="((?:https?:)?//[^"]*)')


def build(root: Path, zensical: str) -> list[str]:
    """Returns the problems. The site is written only if there are none."""
    work, site = root / "build/manual", root / "build/site"
    shutil.rmtree(work, ignore_errors=True)
    texts = stage(root, work / "pages")
    shutil.copy(HERE / "site.css", work / "pages")
    settings = tomlkit.loads((HERE / "zensical.toml").read_text()).unwrap()
    parts = pages.navigation(texts[pages.INDEX])
    settings["project"]["nav"] = [{"Overview": "README.md"}, {"Contents": pages.INDEX}, *parts]
    (work / "zensical.toml").write_text(tomlkit.dumps(settings))
    command = [str(Path(zensical).absolute()), "build", "--strict"]
    done = subprocess.run(command, cwd=work, check=False, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if done.returncode:
        report = _COLOUR.sub("", done.stdout)
        if "--strict flag" in report:  # the traceback adds nothing to the warnings
            report = report.partition("Traceback")[0]
        return [f"Zensical rejected the pages (line numbers of build/manual/pages):\n{report}"]
    problems = [
        f"{page}: {problem}"
        for page, text in texts.items()
        for problem in differences(text, (work / "site" / _html_name(page)).read_text())
    ]
    if not problems:
        shutil.rmtree(site, ignore_errors=True)
        (work / "site").rename(site)
    return problems


def stage(root: Path, into: Path) -> dict[str, str]:
    """Copy the pages, and every file that their links reach, to the same paths below ``into``.

    Relative links therefore work on the site as they do in the repository. Returns the text of each page.
    """
    texts: dict[str, str] = {}
    waiting = ["README.md", *(str(path.relative_to(root)) for path in (root / "docs").rglob("*.md"))]
    while waiting:
        name = waiting.pop()
        if name in texts or name.startswith("../") or not (root / name).is_file():
            continue  # Zensical reports a link to a file that is not staged
        (into / name).parent.mkdir(parents=True, exist_ok=True)
        if pages.is_source(name):
            (into / f"{name}.md").write_text(pages.source_page(name, (root / name).read_text()))
        elif name.endswith(".md"):
            text = texts[name] = pages.with_generated((root / name).read_text())
            (into / name).write_text(pages.in_site_dialect(pages.with_source_links(name, text)))
            waiting += pages.linked(name, text)
        else:
            shutil.copy(root / name, into / name)
    return texts


def differences(text: str, html: str) -> Iterator[str]:
    """Where the site's page loads from another host, or has other blocks than the file has on GitHub."""
    for address in _REMOTE.findall(html):
        yield f"loads {address} from another host"
    article = html.partition("<article")[2].partition("</article>")[0]
    expected, found = Counter(_BLOCK.findall(pages.MARKDOWN.render(text))), Counter(_BLOCK.findall(article))
    for tag in sorted(expected | found):
        if expected[tag] != found[tag]:
            yield f"has {expected[tag]} <{tag}> as a file, but {found[tag]} on the site"


def _html_name(page: str) -> str:
    return page.replace("README.md", "index.md").removesuffix(".md") + ".html"


if __name__ == "__main__":
    if found := build(ROOT, sys.argv[1]):
        sys.exit("\n".join(f"error: {problem}" for problem in found))
    print("The site is in build/site. Its search needs a server: python3 -m http.server -b 127.0.0.1 -d build/site")
