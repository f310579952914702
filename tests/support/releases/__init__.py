"""Programs that earlier releases run too, and comparisons with those releases."""
