"""The check of recorded calls for linearizability, and the models that it uses."""

__all__: list[str] = []
