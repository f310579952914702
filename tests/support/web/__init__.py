"""Web programs, HTTP servers and a browser."""
