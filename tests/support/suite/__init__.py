"""How the suite runs: seeds, examples, ids and planted bugs."""
