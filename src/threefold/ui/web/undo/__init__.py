"""The pages that take back a change. The CRM and `threefold records serve` both serve them."""
