"""Seeded attacks and ordinary days, with a real folder and files agent, and stores in memory."""
