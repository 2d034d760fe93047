"""Estimates what an incident costs, by customer and product."""
