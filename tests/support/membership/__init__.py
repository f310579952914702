"""Members, gossipers and crowds for tests of the membership."""
