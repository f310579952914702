"""A program that every release runs: it stores drawn values, and reads those of other releases from its stdin."""

from __future__ import annotations

import json
import logging
import random
import sys

from swimring.service import StateForm
from tests.support.values.drawn_types import described, draw_class


def report(seeds, stored):
    """Return the bytes of one value for each seed whose type this release supports, and how it reads ``stored``."""
    written, read = {}, {name: {} for name in (*stored, "own")}
    for seed in seeds:
        rng = random.Random(seed)
        drawn = draw_class(rng, 1 + seed % 2, hidden=seed % 3 == 0)
        try:
            form = StateForm(drawn.hint, setting="drawn")
            written[str(seed)] = form.dump(drawn.value(rng)).hex()
        except Exception:  # noqa: BLE001 - releases before 0.3 know fewer types
            continue
        for name, states in {**stored, "own": written}.items():
            if str(seed) in states:
                read[name][str(seed)] = repr(described(form.load(bytes.fromhex(states[str(seed)]))))
    return {"written": written, "read": read}


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    sys.stdout.write(json.dumps(report(*json.load(sys.stdin))))
