"""Shows a run while it works: displays, the live page, metrics and trackers."""
