"""`threefold demo --incident`: a working day on which the main site fails, from the drill before it to the review."""

from __future__ import annotations

import asyncio
from pathlib import Path

import tomlkit

from threefold.features.plan.plan_wiring import link_of
from threefold.host.init.create import create_home, random_ports
from threefold.kernel import local_files
from threefold.kernel.clock import Clock
from threefold.settings.components import open_parts
from threefold_crm.demo.incident_day import IncidentDay
from threefold_crm.demo.incident_staff import PlanPages, Staff
from threefold_crm.demo.mail_server import MailServer, mail_server
from threefold_crm.demo.narrator import Narrator
from threefold_crm.demo.switch_watch import compare_questions, fail_back, follow_failover
from threefold_crm.demo.telephone import TelephoneSystem, telephone_system
from threefold_crm.demo.together import together
from threefold_crm.demo.two_sites import TwoSites, destroy_site, rebuild_old_site, running_sites, start_sites


async def play_incident(folder: Path, narrator: Narrator, clock: Clock, *, keep: bool) -> IncidentDay:
    """Run all acts in ``folder``, which is created. Raises the error of a process or an act."""
    narrator.doing("creating keys, passwords and three disks")
    await asyncio.to_thread(create_home, folder, ports=random_ports(), standby="warm", policy="automatic")
    async with mail_server(clock) as mail, telephone_system(folder / "telephone") as telephone:
        _complete_settings(folder / local_files.SETTINGS, mail.settings, telephone.settings)
        async with running_sites(folder, narrator, clock, keep=keep) as demo:
            day = await _morning(demo, telephone, mail)
            await _disaster(day)
            await _second_site(day)
            await _return(day)
            await _review(day)
            return day


def _complete_settings(file: Path, *sections: str) -> None:
    settings = tomlkit.parse(file.read_text())
    for section, site in (("system", "head-office"), ("crm", "head-office"), ("recovery", "second-site")):
        settings[section]["site"] = site
    file.write_text("\n".join([settings.as_string(), *sections]))


async def _morning(demo: TwoSites, telephone: TelephoneSystem, mail: MailServer) -> IncidentDay:
    one, other = demo.sites
    demo.narrator.act(
        1,
        "A working day",
        f"The database and the contact centre are at {one}. A standby and a copy of the disaster plan are at {other}. "
        "Customers ask questions and call. Calls and e-mail stay on this machine.",
    )
    staff = Staff(demo.customers.url, await start_sites(demo), demo.clock)
    await demo.stack.start_plan()
    async with open_parts(demo.stack.home.settings) as parts:
        link = await link_of(parts)
    day = IncidentDay(demo, staff, PlanPages(link), telephone, mail)
    await day.work_as_usual()
    demo.narrator.act(
        2,
        "A drill",
        "While work goes on, a drill recovers the newest state into an isolated copy, checks it, lets the CRM log in, "
        "read and write there, and signs its report.",
    )
    await day.drill()
    return day


async def _disaster(day: IncidentDay) -> None:
    demo = day.demo
    demo.narrator.act(
        3,
        "The site fails",
        f"The PostgreSQL at {demo.sites[0]} is killed (kill -9) and its data deleted, the store S2 is wiped, and the "
        "contact centre stops answering. The fail-over, the incident and the move of the calls need no command.",
    )
    day.telephone.take_main_down()
    day.destroyed_at = await destroy_site(demo)
    await together(follow_failover(demo, day.destroyed_at), day.open_the_plan(), day.call_until_answered())
    switch = demo.outcome.failover
    day.outcome.seconds |= switch.steps | {
        "detected": switch.detected,
        "first_filed": switch.first_filed or switch.steps["serving"],
    }
    day.note_waits("during", day.destroyed_at, day.destroyed_at + day.outcome.seconds["first_filed"])


async def _second_site(day: IncidentDay) -> None:
    day.demo.narrator.act(
        4,
        "Work goes on at the second site",
        "A partner's extra seats join the service desk. The customers are told by e-mail, in waves: each one once, and "
        "none who has opted out.",
    )
    await day.work_at_second_site()
    await day.tell_customers()


async def _return(day: IncidentDay) -> None:
    demo = day.demo
    demo.narrator.act(
        5, "The return", f"S2 and {demo.sites[0]} are rebuilt from the stores. The database and the calls move back."
    )
    await rebuild_old_site(demo)
    day.outcome.seconds["rebuild"] = demo.outcome.rebuilt_seconds
    day.telephone.bring_main_up()
    await fail_back(demo)
    await day.calls_return()


async def _review(day: IncidentDay) -> None:
    demo, outcome = day.demo, day.outcome
    demo.narrator.act(
        6,
        "The review",
        "The CRM shows the times and the damage. Every question that was confirmed to a customer must be in the "
        "database exactly once.",
    )
    await day.review()
    await compare_questions(demo)
    await day.compare_mail()
    looks = demo.customers.record.looks
    outcome.verdict = demo.outcome.verdict
    outcome.views, outcome.failed_views = len(looks), sum(not each.shown for each in looks)
    failed = (f"at {each.at - day.destroyed_at:+.1f} s ({each.why})" for each in looks if not each.shown)
    outcome.first_failed_view = next(failed, "")
