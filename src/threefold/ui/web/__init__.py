"""What the CRM and `threefold records serve` share: the style sheets, and the pages that take back a change."""
