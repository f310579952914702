"""Small programs with a planted bug each, written as users write them. Each test has a planted and a mended form."""
