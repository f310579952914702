"""Programs, workloads and models for the recipes."""
