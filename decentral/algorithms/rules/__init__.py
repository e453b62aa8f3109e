"""The step rules, one in each file. A step rule defines what a worker does in one step."""
