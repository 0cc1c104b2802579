"""Derives key figures and tables from the results of the parts."""
