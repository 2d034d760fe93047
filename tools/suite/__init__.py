"""Runs the tests in parts, for `.ci/run`, `make test-all` and `make test-turn`. CONTRIBUTING.md describes them."""
