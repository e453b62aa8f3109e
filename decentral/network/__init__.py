"""Communication between workers, and its faults."""
