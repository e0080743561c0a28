"""The server of a served run, and `launch`. Neither needs PyTorch."""
