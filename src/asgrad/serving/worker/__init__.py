"""A worker of a served run: the code that runs in the user's training process."""
