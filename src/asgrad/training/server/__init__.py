"""Parameter-server training: the server, its event loop and its model updates."""
