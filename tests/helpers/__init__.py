"""Code that tests and benchmarks share. Import it as `tests.helpers.NAME`."""
