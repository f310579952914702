"""The streams of a call: bytes under flow control, and items on top of them. Begin with `byte_stream`."""

__all__: list[str] = []
