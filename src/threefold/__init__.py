"""Threefold: when an application says "saved", the change is on two of three independent object stores.

This package protects and recovers any application on PostgreSQL. ARCHITECTURE.md is the guide to it. The included CRM
is the package `threefold_crm`, which joins through assembly/bootstrap/crm_plugin.py and may be absent.
"""
