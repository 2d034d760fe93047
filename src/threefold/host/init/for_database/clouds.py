"""Finds what the short URL of a bucket leaves out: the region at AWS, and the storage account at Azure.

A service does not have the shell's variables, so `init` writes these values into the settings.
"""

from __future__ import annotations

import os
from dataclasses import replace
from typing import Final

from threefold.host.init.for_database.dialogue import Dialogue
from threefold.storage.stores.address import StoreConfig, region_of
from threefold.storage.stores.redirect import REGION_NAME, bucket_region

GOOGLE_KEY_ADVICE: Final = (
    "Outside Google Cloud, the bucket needs a service account's key. Newer organisations must first allow such keys: "
    "docs/howto/stores/google.md"
)


def aws_region(config: StoreConfig) -> str:
    """Ask AWS for the bucket's region. Without an answer, return that of the environment, or else us-east-1."""
    named = (os.environ.get(name, "").strip() for name in ("AWS_REGION", "AWS_DEFAULT_REGION"))
    guess = replace(config, region=next(filter(REGION_NAME.fullmatch, named), ""))
    return bucket_region(guess) or region_of(guess)


def azure_account(name: str, dialogue: Dialogue) -> str:
    """Return the storage account, which also a managed identity needs. It is "" only without a terminal."""
    default = os.environ.get("AZURE_STORAGE_ACCOUNT_NAME") or os.environ.get("AZURE_STORAGE_ACCOUNT", "")
    question = f"{name}: storage account" + (f" [{default}]" if default else "")
    while True:
        account = dialogue.ask(question) or default
        if account or not dialogue.interactive:
            return account
        dialogue.say("The account is required. It begins the container's address: ACCOUNT.blob.core.windows.net")
