"""The states of cases and their service-level clocks."""
