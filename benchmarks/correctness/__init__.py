"""Does the simulated clock predict real times?"""
