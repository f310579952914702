"""What several commands use: output, the client, completion, keys as text, and the import of services.

Nothing here is a command, or imports one.
"""

__all__: list[str] = []
