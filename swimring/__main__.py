"""``python -m swimring``: the command line."""

from swimring.cli import main  # not relative: the workers of a process pool of anyio run this file by its path

if __name__ == "__main__":
    main()
