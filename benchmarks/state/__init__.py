"""Calls with state beside commit 4d231db5 and beside Redis."""
