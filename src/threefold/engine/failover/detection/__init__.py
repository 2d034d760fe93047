"""What is observed of the sites and the stores, and what that means: monitors, their reports, the diagnosis."""
