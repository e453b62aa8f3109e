"""The implementations of the smaller commands, such as plan, doctor and watch."""
