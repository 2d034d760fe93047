"""Compares images with the live rows, and writes the old values in one transaction. Begin with transaction.py."""
