"""Descriptions of a task's data, which contain no examples."""
