"""The steps and scripts that a new plan can start with. Pure.

The scripts state only what is true of every incident of their scenario. They promise no time and no outcome.
"""

from __future__ import annotations

from typing import Final

LEAD: Final = "Incident lead"
IT: Final = "IT"
SERVICE: Final = "Customer service"
COMMUNICATIONS: Final = "Communications"
ROLES: Final = (LEAD, IT, SERVICE, COMMUNICATIONS)

_CALL_BOARD: Final = (LEAD, "Call the people who decide. If one does not answer, call the substitute.")
_SAFETY: Final = (LEAD, "Make sure that all people are safe. Call the emergency services if they are needed.")
_SWITCH_CALLS: Final = (SERVICE, "Switch the calls to the second site, and make a test call.")
_SEATS: Final = (SERVICE, "Call the partner for extra seats. Unlock the seats and hand out the invitations.")
_TELL: Final = (COMMUNICATIONS, "Set the time of the next update, and tell the affected customers.")
_CHECK: Final = (SERVICE, "Sign in, open a recent issue and save a note, to check that work can go on.")
_DAMAGE: Final = (LEAD, "Estimate the damage, and set a date for the review.")
_STEPS: Final = {
    "site-lost": (
        _SAFETY,
        _CALL_BOARD,
        (
            IT,
            "Check that the second site has taken over. If it has not, start the failover or recover from the stores.",
        ),
        _CHECK,
        _SWITCH_CALLS,
        _SEATS,
        _TELL,
        (IT, "When the main site is back, plan the failback, and switch the calls back."),
        _DAMAGE,
    ),
    "database-down": (
        (IT, "Run threefold status, and find out whether the database, its machine or the network has failed."),
        _CALL_BOARD,
        (IT, "Restart the database, or fail over if that is faster."),
        _CHECK,
        (SERVICE, "Check the changes that were received while the system was down."),
        _TELL,
        _DAMAGE,
    ),
    "data-damaged": (
        (IT, "Stop the program or import that damages the data. Set the CRM to read-only if the cause is unknown."),
        _CALL_BOARD,
        (IT, "Find out when the damage began and which records it affects."),
        (IT, "Take back the faulty transactions, or recover a copy from before the damage."),
        (SERVICE, "Check a sample of the repaired records."),
        _TELL,
        _DAMAGE,
    ),
    "attack": (
        (IT, "Disconnect the affected machines from the network. Keep them and their logs as evidence."),
        (LEAD, "Call the people who decide, by telephone. Do not use the company's e-mail or chat."),
        (IT, "Revoke the affected devices, and change the passwords and access keys."),
        (IT, "Recover to a time before the attack, on a clean machine."),
        (LEAD, "Inform the police and the insurer. Check the deadline for reporting a data breach (GDPR: 72 hours)."),
        _CHECK,
        _TELL,
        _DAMAGE,
    ),
    "centre-lost": (
        _SAFETY,
        _CALL_BOARD,
        _SWITCH_CALLS,
        _SEATS,
        (SERVICE, "Tell the agents where to work, and answer the urgent issues first."),
        _TELL,
        (SERVICE, "When the contact centre is back, switch the calls back and lock the extra seats."),
        _DAMAGE,
    ),
    "other": (
        (LEAD, "Write down what happened, when it began, and what does not work."),
        _CALL_BOARD,
        (LEAD, "Decide by the priorities what comes back first, and give each task an owner."),
        _TELL,
        _DAMAGE,
    ),
}
_SITUATIONS: Final = {
    "site-lost": "Our main site is not available at the moment. We are working to restore our service.",
    "database-down": "One of our systems is not available at the moment. We are working to bring it back.",
    "data-damaged": "We have found a fault in some of our records, and we are correcting it.",
    "attack": "We are investigating a security incident. We will never ask you for a password or a payment code.",
    "centre-lost": "Our contact centre is not available at the moment. Other colleagues are taking over its calls.",
    "other": "Our service is disrupted at the moment. We are working to restore it.",
}
_CALL: Final = """Hello {{name}}, thank you for calling.

{situation}

Our answer may take longer than usual. I will write down your issue now, so you do not need to call again.

Next update: {{next_update}}."""
_MAIL: Final = """Dear {{name}},

{situation}

Our answers and deliveries may take longer than usual. You do not need to report your issues again.{reply}

Next update: {{next_update}}.

We are sorry for the inconvenience."""
_REPLY: Final = " If something is urgent, please reply to this e-mail."
# An emergency desk has no second site, and serves the customers before the recovery.
_AFTER_RECOVERY: Final = (
    (SERVICE, "Check that the application works, and enter when the service was restored."),
    (COMMUNICATIONS, "Send the customers the all-clear."),
    (SERVICE, "Answer the reports that wait on the desk's start page. Export the issues for the application."),
    _DAMAGE,
)
_MOVE_CALLS: Final = (SERVICE, "Move the calls to telephones that work, and make a test call.")
_CALLS_BACK: Final = (SERVICE, "When your own telephones work again, move the calls back.")
_STEPS_AT_DESK: Final = _STEPS | {
    "site-lost": (
        _SAFETY,
        _CALL_BOARD,
        _MOVE_CALLS,
        _TELL,
        (IT, "Recover the application on another machine, with the printed recovery sheet."),
        *_AFTER_RECOVERY,
        _CALLS_BACK,
    ),
    "database-down": (
        (IT, "Run threefold status on the application's server, and find out what has failed."),
        _CALL_BOARD,
        _TELL,
        (IT, "Restart the database, or recover it with the printed recovery sheet."),
        *_AFTER_RECOVERY,
    ),
    "centre-lost": (
        _SAFETY,
        _CALL_BOARD,
        _MOVE_CALLS,
        (SERVICE, "Tell the agents where to work, and answer the urgent issues first."),
        _TELL,
        _CALLS_BACK,
        _DAMAGE,
    ),
}


def steps_of(scenario: str, *, at_desk: bool = False, moves_calls: bool = True) -> list[dict[str, str]]:
    """Return the steps of a scenario. Without ``moves_calls``, a desk's steps do not mention moving them."""
    steps = (_STEPS_AT_DESK if at_desk else _STEPS)[scenario]
    offered = [step for step in steps if moves_calls or step not in (_MOVE_CALLS, _CALLS_BACK)]
    return [{"scenario": scenario, "owner": owner, "text": text} for owner, text in offered]


def scripts_of(scenario: str, *, at_desk: bool = False) -> list[dict[str, str]]:
    """A script for calls and one for e-mail. A desk's notice leads to its form instead of a reply."""
    common = {"scenario": scenario, "language": "en"}
    words = {"situation": _SITUATIONS[scenario], "reply": "" if at_desk else _REPLY}
    call = {"channel": "call", "title": "Answer to a caller", "subject": ""}
    mail = {"channel": "mail", "title": "First notice", "subject": "Our service is disrupted"}
    return [common | each | {"body": text.format(**words)} for each, text in ((call, _CALL), (mail, _MAIL))]
