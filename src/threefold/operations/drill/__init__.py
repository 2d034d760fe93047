"""Drills: a recovery into an isolated copy, its checks, and the signed report."""
