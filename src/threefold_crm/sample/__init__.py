"""Sample data for demonstrations and tests, generated from a seed."""
