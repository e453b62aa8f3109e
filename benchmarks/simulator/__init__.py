"""How fast is the simulator, and how much memory does it need?"""
