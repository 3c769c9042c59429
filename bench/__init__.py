"""The benchmarks: see `python -m bench --help`."""
