"""The strategy of `wrap` for sites, which share only a bucket.

It connects the user's model, optimizer and schedule to the state machine in sites/.
"""
