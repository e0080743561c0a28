"""Keep pytest from importing the frozen programs and their support module as doctest modules."""

collect_ignore = ["releases", "golden.py"]
