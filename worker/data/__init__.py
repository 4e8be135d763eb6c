"""Examples, and the clients to which they belong. Tasks and the readers of files build on this."""
