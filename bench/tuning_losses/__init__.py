"""The time that tuning loses against the best settings, on small networks."""
