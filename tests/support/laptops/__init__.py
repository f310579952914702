"""Windows under Wine, and imitations of macOS and Windows on Linux."""
