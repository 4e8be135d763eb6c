"""The tasks that come with Fluffle."""
