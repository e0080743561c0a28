"""Keep pytest from importing the frozen programs and their support files as doctest modules."""

collect_ignore = ["releases", "convolutions.py", "golden.py", "own_loop.py", "own_rules.py"]
