"""`threefold alerts set`: writes receivers and the heartbeat into the settings, tests and applies them."""

from __future__ import annotations

from threefold.cli.alerts.apply import apply_receivers
from threefold.cli.alerts.options import SetOptions
from threefold.cli.init.alerts import (
    receiver_facts,
    receiver_lines,
    tried_heartbeat_lines,
    try_receivers,
)
from threefold.cli.init.terminal import dialogue_of_process
from threefold.cli.shared.common import execute
from threefold.health.alerts.alerts_wiring import heartbeat_url
from threefold.health.alerts.heartbeat import call_heartbeat
from threefold.host.init.settings_change import set_receivers
from threefold.host.init.unattended import Unattended, from_options, with_receivers
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.settings.sections.sections import Settings, load


def set_alerts(given: SetOptions) -> None:
    before = load(given.config)
    chosen = _chosen(given)
    if not chosen.alerts_keys():
        given.output.result({"changed": [], "receivers": []}, "Nothing was changed.")
        return
    set_receivers(given.config, chosen)
    has_receiver = chosen.phone or chosen.webhook or chosen.email
    reasons = try_receivers(given.config, chosen, given.output) if has_receiver else {}
    settings = load(given.config)
    lines = list(receiver_lines(reasons))
    if chosen.heartbeat:
        reasons["heartbeat"] = execute(_try_heartbeat(settings), given.output)
        lines += tried_heartbeat_lines(settings, reasons["heartbeat"])
    lines += apply_receivers(before, settings, chosen, given.output)
    if has_receiver and not settings.alerts.faults:
        given.output.warn("faults is false in the settings: only mass changes are reported")
    given.output.report({"changed": list(chosen.alerts_keys())} | receiver_facts(reasons), *lines)
    if any(reasons.values()):
        raise Unavailable(
            "the settings are saved, but a receiver did not accept the test",
            hint="if its address is wrong, repeat: threefold alerts set",
        )


async def _try_heartbeat(settings: Settings) -> str:
    """Call the heartbeat once, because only a call reveals a mistyped path. Returns why that failed, or ""."""
    try:
        await call_heartbeat(heartbeat_url(settings) or "")
    except ThreefoldError as error:
        return error.message
    return ""


def _chosen(given: SetOptions) -> Unattended:
    """Return the options, or else the answers from the terminal. Raises BadInput."""
    chosen = Unattended(
        phone=given.phone,
        webhook=given.webhook,
        email=given.email or (),
        smtp_server=given.smtp_server,
        smtp_user=given.smtp_user,
        heartbeat=given.heartbeat,
    )
    if chosen.alerts_keys():
        try:
            return from_options(chosen)
        except BadInput as error:  # it names the options of `init`
            raise BadInput(error.message.replace("--alert-", "--"), hint=error.hint.replace("--alert-", "--")) from None
    dialogue = dialogue_of_process()
    if not dialogue.interactive:
        raise BadInput(
            "a receiver or a heartbeat is required",
            hint="add --phone, --webhook, --email or --heartbeat, or run the command on a terminal, which asks",
        )
    return with_receivers(chosen, dialogue, "unchanged")
