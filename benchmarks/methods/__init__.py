"""Which training method is best?"""
