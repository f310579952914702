"""Services, callers and loads for tests of calls and streams."""
