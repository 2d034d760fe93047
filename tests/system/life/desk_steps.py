"""Connects an emergency desk, and checks after each later step that only production reports to it.

Each commit adds a customer, whose id is the commit's number. So a customer at the desk shows which site has fed it.
"""

from __future__ import annotations

import re

from tests.support.postgres.cluster import SUPERUSER
from tests.support.waiting import Failed, Polls
from tests.system.life.desk import URL
from tests.system.life.situation import Role
from tests.system.life.world import Site, World

_CUSTOMERS = "SELECT number AS id, 'Customer ' || number AS name, number || '@example.com' AS email FROM commits"
_MUST_NOT_FEED = (Role.CANDIDATE, Role.REHEARSAL, Role.REPLACED, Role.COPY, Role.STALE, Role.DETACHED)


def connect(world: World, site: Site) -> None:
    """Follows docs/howto/emergency-desk.md up to the new recovery sheet."""
    desk = world.desk
    desk.set_up()
    site.configure("desk", customers=_CUSTOMERS, every="5s")
    site.threefold(f"desk connect {URL} --admin {SUPERUSER}", DESK_KEY=desk.secret("desk.key")).result()
    site.threefold("keys sheet").result()
    option = re.search(r"--desk [^\s<]+", site.settings.with_name("recovery-sheet.html").read_text())
    if option is None:
        raise Failed("the recovery sheet lacks --desk")
    desk.sheet_option = option[0]


def check(world: World) -> None:
    """Tries to feed from each other site, and then compares the desk with production."""
    situation = world.situation
    for name in situation.having(*_MUST_NOT_FEED):
        if situation.sites[name].online:
            _check_refusal(world, world.sites[name])
    if situation.sites[situation.production].online:
        _until_fed(world)
    else:
        _check_silence(world)
    _check_origin(world)


def _check_refusal(world: World, site: Site) -> None:
    """Requires the site's own refusal. A feed that fails for lack of the desk's address or key would show nothing."""
    feed = site.threefold("desk feed --yes")
    if not feed.code() or "cannot feed the desk" not in feed.output:
        world.fault("desk", f"{site.name} is not production, but {feed.failure()}")


def _until_fed(world: World) -> None:
    """Waits for a scheduled feed, and only then tries the command."""
    desk = world.desk
    expected = world.production.application.read().commits
    desk.allowed |= expected
    desk.silent_since = 0.0
    for _ in Polls(f"feed of {sorted(expected)}", output=lambda: f"{desk.customers()}, {desk.state()}", every=1):
        if desk.customers() == expected and not desk.state()["is_silent"]:
            break
    world.production.threefold("desk feed").result()


def _check_silence(world: World) -> None:
    """Waits until `status` at the desk reports the silence. No heartbeat may count until production is back."""
    desk = world.desk
    if not desk.silent_since:
        for _ in Polls("silence at the desk", output=lambda: str(desk.state()), every=3):
            if desk.state()["is_silent"] and desk.machine.threefold("status").prints("has been silent since"):
                break
        desk.silent_since = desk.state()["heard_at"]
    state = desk.state()
    if not state["is_silent"] or state["heard_at"] != desk.silent_since:
        world.fault("desk", f"production is down, but the desk has taken a heartbeat: {state}")


def _check_origin(world: World) -> None:
    """Finds the customers of other sites, also those that production's next feed has removed again."""
    created = {commit.number for site in world.sites.values() for commit in site.application.commits}
    received = world.desk.ever_received(created)
    if received != world.desk.allowed:
        world.fault("desk", f"the desk has received {sorted(received)} instead of {sorted(world.desk.allowed)}")
