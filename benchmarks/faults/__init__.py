"""Do runs survive failures of workers, hosts and the driver?"""
