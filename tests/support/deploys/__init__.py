"""Drawn deploys that are hasty but orderly, and the ledger that finds what they lose."""
