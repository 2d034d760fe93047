"""`threefold records serve`: the pages and the JSON API of the records service."""
