"""The pages that take back a change. The CRM, the console and `threefold records serve` serve them."""
