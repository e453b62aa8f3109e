"""`decentral plan`: rank methods, topologies and periods by their training time on a cluster.

`planning.plan` is the entry point. `estimate` computes the step time on the simulated clock, and
the transient stage from theory. `search` trains in the simulator to find the candidate that
reaches a target first. With --hosts, `language_models` makes the estimates.
"""
