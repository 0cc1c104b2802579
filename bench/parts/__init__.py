"""The parts of the benchmark: each measures one thing on clusters of its own.

A part takes the settings of the run and returns its results, ready for JSON. cli.py lists all parts.
"""
