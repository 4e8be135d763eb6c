"""The parts to which the coordinator passes its events. They share one ``RunState``."""
