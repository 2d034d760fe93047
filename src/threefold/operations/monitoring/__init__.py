"""Metrics, health checks, and messages about faults."""
