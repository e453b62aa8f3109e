"""The parts of an average besides the exchange itself.

buffers.py averages a model's float buffers. models.py is the interface of an encoded average, which
network/averaging/ implements, and overlap.py spreads such an average over the following steps.
"""
