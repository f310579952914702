"""Services with keyed state, and the loads that check it."""
