"""Unit tests, which start no servers."""
