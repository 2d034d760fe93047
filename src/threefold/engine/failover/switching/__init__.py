"""How another site becomes the active one: the journal of switches, their steps, and the standby that is promoted."""
