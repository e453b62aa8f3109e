"""How fast is training on real processes and slow networks?"""
