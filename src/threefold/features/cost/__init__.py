"""Calculates the yearly cost of protection from measured requests and a price table, and compares alternatives.

measuring.py reads the stores for `threefold cost`, and cost_report.py puts the result together. measurements.py
extrapolates the measured traffic to a year, projection.py converts it to other set-ups, model.py prices it, and
objectives.py finds the cheapest set-up that meets RPO and RTO. stores_outlook.py predicts the bill of a system that has
not run yet, and turns that into the advice of `threefold init`.
settings/price_table.py reads the prices, which storage/traffic/prices.py parses.
"""
