"""The version of swimring. The build reads it here too."""

from typing import Final

__version__: Final = "0.15.0"
