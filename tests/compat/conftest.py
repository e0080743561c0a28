"""Keep pytest from importing the frozen programs and their support files as doctest modules."""

collect_ignore = ["releases", "convolutions.py", "golden.py"]
collect_ignore_glob = ["own_*.py"]
