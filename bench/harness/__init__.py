"""Starts clusters and loads, and reads their counters."""
