"""What the staff of the demo does: the requests that the pages of the CRM and of the second site send."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final
from urllib.parse import urlencode

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.network.http_client import HttpRequest, Response, send
from threefold_crm.edge.device_client import DeviceClient, Form

DECISION: Final = "We work from the second site until the main site is rebuilt."
_TIMEOUT_S: Final = 20.0
_MAX_PAGE_BYTES: Final = 64 << 20
_OPT_OUTS: Final = 5
_PER_MINUTE: Final = 3000


@dataclass(frozen=True, slots=True)
class PlanPages:
    """The pages of `threefold plan serve`. ``link``: the board's secret link."""

    link: str

    async def get(self, path: str) -> bytes:
        return await self._send(path, None)

    async def status(self) -> Any:
        return json.loads(await self.get("/status.json"))

    async def decide(self, incident: str, author: str) -> None:
        form = {"kind": "decision", "text": DECISION, "author": author, "form": "first-decision"}
        await self._send(f"/incidents/{incident}/entries", form)

    async def _send(self, path: str, form: Mapping[str, str] | None) -> bytes:
        method, body = ("POST", urlencode(form).encode()) if form else ("GET", None)
        url, headers = self.link.rstrip("/") + path, {"Content-Type": "application/x-www-form-urlencoded"}
        try:
            response = await send(HttpRequest(method, url, headers, body, _MAX_PAGE_BYTES), _TIMEOUT_S)
        except Unavailable as error:
            raise Unavailable(f"the plan's server does not answer: {error}") from None
        if response.status >= 400:
            raise Unavailable(f"the plan's server answered {method} {path} with {response.status}")
        return response.body


@dataclass(frozen=True, slots=True)
class Staff:
    """An administrator of the CRM at ``url``."""

    url: str
    device: DeviceClient
    clock: Clock

    async def get(self, path: str) -> Any:
        return (await self.request("GET", path)).json()

    async def request(self, method: str, path: str, sent: Any = None) -> Response:
        return await asyncio.to_thread(self.device.ask, method, path, sent)

    async def submit(self, incident: str, path: str, **fields: str) -> Response:
        return await self.request("POST", f"/incidents/{incident}/{path}", Form(fields))

    async def review(self, incident: str) -> Any:
        return await self.get(f"/api/v1/incidents/{incident}/review")

    async def record_opt_outs(self) -> int:
        """Note for some customers that they want no messages. Returns their number."""
        for contact in (await self.get(f"/api/v1/contacts?sort=full_name&limit={_OPT_OUTS}"))["items"]:
            path = f"/api/v1/contacts/{contact['id']}"
            await asyncio.to_thread(self.device.ask, "PATCH", path, {"do_not_contact": True}, etag="*")
        return _OPT_OUTS

    async def answer_from_extra_seat(self, incident: str) -> tuple[int, str]:
        """Unlock the seats, and answer the newest question from one. Returns their number and the question."""
        tokens = set(re.findall(r"/join#([\w-]+)", (await self.submit(incident, "seats/unlock")).body.decode()))
        if not tokens:
            raise Unavailable("the CRM has unlocked no extra seat")
        seat = Staff(self.url, DeviceClient(self.url, self.clock), self.clock)
        await asyncio.to_thread(seat.device.enrol, f"{self.url}/join#{min(tokens)}", "partner's desk")
        (question,) = (await seat.get("/api/v1/queries?sort=-created_at&limit=1"))["items"]
        answer = {"body": "We have your question, and we will call you today.", "channel": "call"}
        await seat.request("POST", f"/api/v1/queries/{question['id']}/answers", answer)
        return len(tokens), question["subject"]

    async def start_outreach(self, incident: str, script: str) -> None:
        next_update = (self.clock.now() + timedelta(hours=2)).isoformat(timespec="seconds")
        await self.submit(incident, "next-update", next_update_at=next_update)
        await self.submit(incident, "outreach/messages", script=script, per_minute=str(_PER_MINUTE))

    async def close_incident(self, incident: str) -> None:
        """Finish the steps, resolve the incident, and complete its review."""
        for step in (await self.review(incident))["steps"]:
            await self.submit(incident, f"steps/{step['id']}/done")
        await self.submit(incident, "resolve")
        causes = "The main site lost its database server and its contact centre, and one store lost its disk."
        await self.submit(incident, "review", causes=causes, went_well="The plan was at hand.", complete="true")
