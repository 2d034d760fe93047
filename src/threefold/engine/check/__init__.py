"""`threefold check`: whether a primary is configured so that it can be protected and recovered."""
