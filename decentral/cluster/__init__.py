"""Workers on a Ray cluster: the Ray engine of `decentral run`, and the processes of `launch`."""
