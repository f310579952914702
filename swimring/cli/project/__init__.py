"""Commands for the files of a project: its template, contracts, simulated tests and certificates.

None of them changes a running cluster.
"""

__all__: list[str] = []
