"""Programs that the previous release runs too, and the program of the stored samples."""
