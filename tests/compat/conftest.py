"""Keep pytest from importing the frozen programs and their support files as doctest modules."""

collect_ignore = ["releases", "golden.py", "own_loop.py"]
