"""Commands that list, show and change keys and their states, stuck work, and runs of workflows.

A key that one command prints can be given to another. The node's side is in `swimring.ownership.commands`, and
`swimring.state` defines the words reminder, record and receipt.
"""

__all__: list[str] = []
