"""`threefold console` as a process, and a client that uses its pages without a browser."""

from __future__ import annotations

import asyncio
import html
import re
import signal
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPMessage
from typing import Any
from urllib.parse import urlencode, urlsplit

from tests.support.sites.protect_process import HANG_S, Process, Site
from tests.support.undo.server import result_of
from tests.support.waiting import until

_HIDDEN = re.compile(r'<input type="hidden" name="([^"]*)" value="([^"]*)">')


@dataclass
class Answer:
    status: int
    headers: HTTPMessage
    body: bytes

    @property
    def html(self) -> str:
        return self.body.decode()

    @property
    def text(self) -> str:
        """Without the tags."""
        return " ".join(html.unescape(re.sub(r"<[^>]*>", "", self.html)).split())

    @property
    def hidden_fields(self) -> dict[str, str]:
        return {name: html.unescape(value) for name, value in _HIDDEN.findall(self.html)}


async def request(url: str, form: Mapping[str, str] | None = None, **headers: str) -> Answer:
    """A POST if there is a form. Follows no redirect."""

    def send() -> Answer:
        parts = urlsplit(url)
        with closing(HTTPConnection(parts.netloc, timeout=HANG_S)) as connection:
            path, body = parts.path + (f"?{parts.query}" if parts.query else ""), None
            if form is not None:
                body, headers["Content-Type"] = urlencode(form), "application/x-www-form-urlencoded"
            connection.request("GET" if form is None else "POST", path, body, headers)
            response = connection.getresponse()
            return Answer(response.status, response.headers, response.read())

    return await asyncio.to_thread(send)


@dataclass
class RunningConsole:
    """``link`` and ``viewer_link``: as printed. Paths are below the overview of ``system``."""

    process: Process
    link: str
    viewer_link: str
    system: str = "crm"

    def url(self, path: str = "", *, viewer: bool = False) -> str:
        return f"{self.viewer_link if viewer else self.link}/s/{self.system}{path}"

    async def get(self, path: str = "", *, viewer: bool = False) -> Answer:
        return await request(self.url(path, viewer=viewer))

    async def start(self, action: str, **fields: str) -> str:
        """Opens the preview, types the system's name and presses the button. Returns the job's path."""
        preview = await self.get(f"/actions/{action}?{urlencode(fields)}")
        answer = await request(self.url(f"/actions/{action}"), preview.hidden_fields | {"name": self.system})
        assert answer.status == 303, (preview.text, answer.text)
        return f"/jobs/{preview.hidden_fields['job']}"

    async def ended(self, job: str, state: str = "done", within: float = HANG_S) -> Answer:
        """Waits for the end of a job. Returns its page."""

        async def has_ended() -> bool:
            return "x-reload" in (await self.get(f"{job}/progress")).headers

        await until(has_ended, f"the end of {job}", within)
        page = await self.get(job)
        assert f": {state} – " in page.html, page.text  # noqa: RUF001 - the title's dash
        return page

    async def stop(self) -> None:
        self.process.signal(signal.SIGTERM)
        await self.process.ended()


async def console_of(process: Process, system: str = "crm") -> RunningConsole:
    """``process``: `threefold console --json`."""
    result = await result_of(process)
    return RunningConsole(process, result["operator_link"], result["viewer_link"], system)


@asynccontextmanager
async def console(here: Site, *options: str, **run: Any) -> AsyncIterator[RunningConsole]:
    """``run``: the arguments of `Site.run`."""
    process = here.run("console", "--json", "--listen", "127.0.0.1:0", *options, log="console", **run)
    running = await console_of(process)
    try:
        yield running
    finally:
        await running.stop()
