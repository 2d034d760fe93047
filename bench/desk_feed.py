"""Times the feeds of an emergency desk: ``python -m bench.desk_feed [CUSTOMERS]``.

The site is the included CRM, with generated customers, a company for every five, and one order each. The site and the
desk both run under `threefold up` on this machine. Each time is that of the whole command.
"""

from __future__ import annotations

import asyncio
import sys
import time

import psycopg
from tests.support.docs.terminal import UP, Terminal, terminal
from tests.support.ports import free_port

from threefold.settings.home import Home

FILL = """
    INSERT INTO crm.accounts (id, name, city, country)
    SELECT md5('a' || n)::uuid, 'Firm ' || left(md5('f' || n), 9), 'City ' || n % 500, 'DE'
    FROM generate_series(0, {count} / 5) n;
    INSERT INTO crm.contacts (id, account_id, full_name, email, phone)
    SELECT md5('c' || n)::uuid, md5('a' || n / 5)::uuid, 'Ida ' || left(md5('n' || n), 9), n || '@example.com',
        '+49 30 ' || 1000000 + n FROM generate_series(1, {count}) n;
    INSERT INTO crm.deals (id, name, account_id, contact_id, stage, value_cents, close_on)
    SELECT md5('d' || n)::uuid, 'Deal', md5('a' || n / 5)::uuid, md5('c' || n)::uuid, 'won', n, current_date - n % 365
    FROM generate_series(1, {count}) n;
    ANALYZE"""
CHANGES = {
    "nothing changed": "SELECT",
    "one customer changed": "UPDATE crm.contacts SET full_name = 'Odd' WHERE email = '1@example.com'",
    "ten erased": "INSERT INTO crm.erasures (contact_id, records) SELECT id, 1 FROM crm.contacts WHERE email ~ '^1.@'",
    "a fifth removed": "UPDATE crm.contacts SET deleted_at = now() WHERE email ~ '[05]@'",
}


async def run(shell: Terminal, command: str) -> str:
    """Run a command, and return its duration with its line about the desk."""
    began = time.monotonic()
    typed = await shell.run(f"threefold {command}")
    assert typed.code == 0, typed.output
    lines = [line for line in typed.output.splitlines() if line.startswith("at the desk")]
    return f"{time.monotonic() - began:5.1f} s  {''.join(lines)}"


async def main(count: int) -> None:
    url, site = f"http://localhost:{free_port(9)}", "--config site/threefold.toml"
    mail = f"--administrator a@example.com --company A --sender s@example.com --smtp-server 127.0.0.1:{free_port()}"
    async with terminal() as shell:
        for folder, options in (("site", f"--port {free_port(9)}"), ("desk", f"--desk {url} {mail}")):
            await run(shell, f"init {folder} {options}")
            await shell.start(f"threefold up {folder}", UP)
        shell.variable("DESK_KEY", (shell.home / "desk/secrets/desk.key").read_text())
        with psycopg.connect(Home.at(shell.home / "site").crm_conninfo(), autocommit=True) as crm:
            crm.execute(FILL.format(count=count))
            print(f"{'first feed':22}", await run(shell, f"desk connect {url} {site}"), flush=True)
            for name, change in CHANGES.items():
                crm.execute(change)
                print(f"{name:22}", await run(shell, f"desk feed --yes {site}"), flush=True)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]) if len(sys.argv) > 1 else 100_000))
