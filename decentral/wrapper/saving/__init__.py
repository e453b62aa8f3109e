"""The checkpoint files that `decentral.save` writes and `decentral.load` reads."""
