"""An imitation of the pipes of Windows, as Python up to 3.15 presents them."""

import io


class _WindowsPipe(io.FileIO):
    def seekable(self):
        return True

    def seek(self, *_where):
        return 0

    def tell(self):
        return 0


def open_as_on_windows(descriptor):
    """Open the reading end of a pipe. It claims that it can seek, does not move, and is always at position 0."""
    return io.BufferedReader(_WindowsPipe(descriptor))
