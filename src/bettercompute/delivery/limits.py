"""How many nodes a request may choose. Clients check these limits too, so this module imports nothing."""

from typing import Final

__all__ = ["BATCH_NODES_MAX", "SELECTOR_CHARACTERS_MAX"]

# The most nodes in a run. One transaction inserts all its commands; a larger fleet is run in several batches.
BATCH_NODES_MAX: Final = 20_000
# A request's whole query string is limited to 8 KiB.
SELECTOR_CHARACTERS_MAX: Final = 4_096
