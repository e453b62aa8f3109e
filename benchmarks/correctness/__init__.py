"""Do the methods, the simulated clock and the planner give correct results?"""
