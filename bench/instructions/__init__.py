"""Counts the instructions of single code paths with Valgrind."""
