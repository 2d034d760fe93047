"""`threefold alerts set`: writes receivers and the heartbeat into the settings, and tests them."""

from __future__ import annotations

from threefold.assembly.settings.sections import load
from threefold.cli.alerts.options import SetOptions
from threefold.cli.init.alerts import heartbeat_line, receiver_facts, receiver_lines, try_receivers
from threefold.cli.init.restart import restart_lines
from threefold.cli.init.terminal import dialogue_of_process
from threefold.kernel.errors import BadInput, Unavailable
from threefold.setup.settings_change import set_receivers
from threefold.setup.unattended import Unattended, from_options, with_receivers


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
        lines.append(heartbeat_line(settings))
    if settings.alerts != before.alerts:  # a changed secret is read for each message
        lines += restart_lines(settings, adds_alerts="alerts" not in before.model_fields_set)
    if has_receiver and not settings.alerts.faults:
        given.output.warn("faults is false in the settings: only mass changes are reported")
    given.output.report({"changed": list(chosen.alerts_keys())} | receiver_facts(reasons), *lines)
    if any(reasons.values()):
        raise Unavailable(
            "the settings are saved, but a receiver did not accept the test",
            hint="if its address is wrong, repeat: threefold alerts set",
        )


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
