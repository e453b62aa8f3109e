"""The files behind `decentral.save` and `decentral.load`."""
