"""The engine-independent parts of `decentral run`: coordinator, segment planning, checkpoints."""
