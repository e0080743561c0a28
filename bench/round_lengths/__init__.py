"""The round lengths that `compare` derives, against the best ones by brute force."""
