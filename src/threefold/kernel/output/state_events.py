"""The log events that say how a system's state has changed. Its monitor writes them, and `threefold up` reads them."""

from typing import Final

WORKS: Final = "the protection works"
NOT_YET: Final = "the protection does not work yet"  # since the start of this process
INTERRUPTED: Final = "the protection is interrupted"
NOBODY_CAN_SAVE: Final = "nobody can save"
GOES_ON: Final = "work goes on unprotected"
OUTAGES: Final = (INTERRUPTED, NOBODY_CAN_SAVE, GOES_ON)  # each is worse than the one before
ERASED: Final = "stores were erased"
STORE_FAILED: Final = "a store is unavailable"
STORE_RETURNED: Final = "a store is available again"
ALL: Final = frozenset({WORKS, NOT_YET, *OUTAGES, ERASED, STORE_FAILED, STORE_RETURNED})

# The DRaaS server itself logs these.
NOT_PRODUCTION: Final = "this primary is not protected"  # it is a copy, or was replaced
RETRY: Final = "trying again"  # as a warning, it needs no person
