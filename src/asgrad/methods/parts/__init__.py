"""The parts that a recipe adds to a method. They do not import each other."""
