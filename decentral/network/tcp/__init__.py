"""TCP connections between workers: gloo's groups and sockets, long round trips, failed links."""
