"""Decentralised SGD itself."""
