"""Runs the tests in parts, for `.ci/run`, `make test-plan` and `make test-all`. CONTRIBUTING.md describes them."""
