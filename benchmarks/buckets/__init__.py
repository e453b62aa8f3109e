"""What does it cost to train at sites that share a bucket?"""
