"""Protects a database and brings it back: from the DRaaS server to a fail-over."""
