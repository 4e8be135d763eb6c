"""The process that talks to the broker. It imports neither a task nor a framework."""
