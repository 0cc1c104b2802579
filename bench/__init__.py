"""The benchmarks of StrataKV. README.md describes the commands and the layout."""
