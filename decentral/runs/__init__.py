"""What `decentral run` does on either engine: the coordinator, its segments, and checkpoints."""
