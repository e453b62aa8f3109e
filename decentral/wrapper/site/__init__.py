"""The strategy of `wrap` for sites, which share only a bucket."""
