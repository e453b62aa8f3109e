"""Workers on a Ray cluster: the engine of `decentral run`, and the worker group of `launch` too."""
