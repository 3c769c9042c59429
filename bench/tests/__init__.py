"""The main comparisons under pytest-benchmark, and tests of the benchmarks."""
