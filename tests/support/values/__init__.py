"""Types and values for tests of the codec, contracts and upgrades."""
