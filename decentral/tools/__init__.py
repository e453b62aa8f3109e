"""The implementations of the commands other than `run` and `launch`, such as plan and report."""
