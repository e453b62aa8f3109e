"""The loop that drives a coordinator to the end of a run, and what happens between its records.

training_loop.py has the loop. It calls the user's callbacks, writes the output, gives advice, and
saves the checkpoints that save_policy.py asks for.
"""
