"""Names the files and folders in a system's folder, which `threefold init` creates.

All names are relative to that folder. Installed systems and users' scripts rely on them, so none may change.
For an existing database the folder has no ``primary/``, and ``storage/`` has only the stores that run on this machine.
"""

from typing import Final

# Settings. `init` writes them, and the administrator edits them.
SETTINGS: Final = "threefold.toml"  # its paths are relative to its folder
VARIABLES_SUFFIX: Final = ".env"  # NAME.env has the environment of the services of NAME.toml
VARIABLES: Final = f"threefold{VARIABLES_SUFFIX}"  # `service install` copies keys, proxies and PATH into it
SUPERUSER: Final = "superuser"  # the name of an existing database's superuser, unless it is postgres

# Keys and secrets. `init` writes them, and only their owner can read them.
KEYS: Final = "keys"
MASTER_KEY: Final = f"{KEYS}/master.key"  # encrypts everything that leaves this machine (base64, 32 bytes)
WRAPPED_KEY: Final = f"{KEYS}/master.wrapped"  # the same key, encrypted with the passphrase; each store has a copy
SECRETS: Final = "secrets"  # passwords, access keys and tokens, one in each file
SECRET_PREFIX: Final = f"file:{SECRETS}/"  # begins a setting that refers to one of these files
POSTGRES_PASSWORD: Final = f"{SECRETS}/postgres.password"  # the superuser's; only a folder with its own primary has it
REPLICATION_PASSWORD: Final = f"{SECRETS}/threefold.password"  # of the role with which Threefold logs in
RECORDS_TOKEN: Final = f"{SECRETS}/records.token"  # with it, the CRM logs in to the records service

# Data. The servers write it.
STORAGE: Final = "storage"  # for each storage server on this machine, its disk or a link to it
PRIMARY: Final = "primary"  # PostgreSQL's data folder, if `up` runs the database
DRAFT_SUFFIX: Final = ".threefold-new"  # of that folder while `up` creates it
NEW_PRIMARY: Final = f"{PRIMARY}{DRAFT_SUFFIX}"
ERASURES: Final = "crm/erasures.jsonl"  # the CRM's erasure ledger, which must be outside of the database
SENT_MAIL: Final = "crm/sent-mail"  # notes each mail that the SMTP server took, until the database has recorded it
DESK_STATE: Final = "crm/desk.json"  # what an emergency desk last heard from its site
RECORDS_AUDIT: Final = "records-audit.jsonl"  # the records service lists each applied undo and restore in it
DRILLS: Final = "drills"  # the reports of `drill`
CONSOLE: Final = "console"  # the console's links, jobs and copies
GUARD: Final = "guard"  # what the guard must know at a restart
SPOOL: Final = "spool"  # WAL that the leader has confirmed while two stores were away

# State of the processes. `up` writes it.
UP_LOCK: Final = "up.lock"  # locked by the running `up`, with its process id; it stays when `up` ends
SCHEDULE: Final = "schedule.json"  # when each regular job is due
LOGS: Final = "log"  # NAME.log for PostgreSQL and for servers in the background
RUN: Final = "run"  # NAME.pid for each server
HAND_OVER: Final = f"{RUN}/hand-over"  # `service install` lists the servers of `up` that the services take
SPARE_FILES: Final = ".spare"  # room that lets a process replace a small file on a full disk

# Marks. Each says something by being there.
SETTING_UP: Final = ".setting-up"  # `up` sets the system up; its time is that of the last progress
FROM_STORES: Final = "from-stores"  # `init --from-stores` made the folder; the first `up` deletes the mark
RECOVERED: Final = ".after-recovery"  # `recover` has started a successor; the next `up` deletes the mark
WHOLE_RECOVERY: Final = ".whole-recovery.json"  # `recover FILE` made the folder; it has what a repeated run needs
ATTACKED: Final = ".attacked"  # an attacker may have the folder's keys, so it protects nothing
LATER_STORES: Final = ".later-stores.json"  # those that have joined after [system] as_of
LATER_ERASURES: Final = ".later-erasures.jsonl"  # the CRM's erasures after [system] as_of, which may be forged
SILENT_STORES: Final = ".silent-stores.json"  # `recover FILE` has just found these stores silent
HAD_SERVICES: Final = ".had-services"  # `down --release` removed services, so hints propose `up --service`

RECOVERY_SHEET: Final = "recovery-sheet.html"  # the page to print, with which the system comes back on another machine
NEW_PASSPHRASE: Final = "new-passphrase"  # noqa: S105 - after an attack, until the user has written it down
RECOVERY_SUFFIX: Final = ".recovery"


def sheet_record(system: str) -> str:
    """Name the file that records what a system's printed recovery sheet says."""
    return f".recovery-sheet-{system}.json"


def recovery_file(system: str) -> str:
    """Name the encrypted file with which one command recovers a system on another machine."""
    return f"{system}{RECOVERY_SUFFIX}"


def recovery_file_record(system: str) -> str:
    """Name the file that records what the user's copy of a system's recovery file has."""
    return f".recovery-file-{system}.json"


def replacement_mark(system: str) -> str:
    """Name the file in which `store replace` names the new store, so that the running DRaaS server begins."""
    return f".replacement-{system}"


def key_change(system: str, store: str) -> str:
    """Name the folder that has a store's former access key and its new one, until the store refuses the former."""
    return f"{KEYS}/change-{system}-{store}"


def store_memory(system: str) -> str:
    """Name the file that records that a system's stores had a log, and what they keep."""
    return f".stores-{system}.json"


def secret_file(name: str) -> str:
    """Name a file in the folder of the secrets."""
    return f"{SECRETS}/{name}"


def reference(file: str) -> str:
    """Return the value by which a setting refers to a file, such as ``file:keys/master.key``."""
    return f"file:{file}"


def secret_reference(name: str) -> str:
    """Return the value by which a setting refers to a file in the folder of the secrets."""
    return SECRET_PREFIX + name
